//! `pulsar`: every Pulsar command in one multi-call binary. The program name selects the command (`pulsard`, `mkfs.pulsarfs`,
//! `mount.pulsarfs`, `fsck.pulsarfs`, usually links to it). Otherwise the first argument does.

/// See `tools::Allocator`.
#[global_allocator]
static ALLOCATOR: tools::Allocator = tools::Allocator;

fn main() -> std::process::ExitCode {
    tools::cli::main_by_name()
}
