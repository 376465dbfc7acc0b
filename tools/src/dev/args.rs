//! The command line of `pulsar dev`.

use super::DIR;
use clap::{Args, Subcommand};
use reports::size::Size;
use std::ffi::OsString;
use std::path::PathBuf;

/// `pulsar dev`.
#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    /// The cluster's directory
    #[arg(long, global = true, default_value = DIR)]
    pub(super) dir: PathBuf,
    #[command(subcommand)]
    pub(super) verb: DevVerb,
}

#[derive(Clone, Debug, Subcommand)]
pub(super) enum DevVerb {
    /// Create, start and mount a cluster; or start the stopped nodes of an existing one
    Up(UpArgs),
    /// Stop the cluster and remove all of it, data included
    Down {
        /// Keep disks and settings, so that 'up' brings it back
        #[arg(long)]
        keep: bool,
    },
    /// Show the state of each node, and the cluster's own status
    Status {
        /// Print the cluster's status as JSON
        #[arg(long)]
        json: bool,
    },
    /// Run a command of 'pulsar' on a node, as on that node's machine
    On {
        /// The node, by number or name: 2 or n2
        #[arg(value_parser = node_number)]
        node: usize,
        /// The command with its arguments, such as: events --follow
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<OsString>,
    },
    /// Run any program in a node's network, for example a client of a service
    Exec {
        /// The node, by number or name: 2 or n2
        #[arg(value_parser = node_number)]
        node: usize,
        /// The program with its arguments
        #[arg(required = true, last = true, value_name = "CMD")]
        command: Vec<OsString>,
    },
    /// Kill all processes of the named nodes simultaneously (SIGKILL), as if their machines had
    /// failed
    Kill(Nodes),
    /// Kill only the daemons (SIGKILL); programs wait, and keep their open files if 'start' follows
    /// within a minute
    Crash(Nodes),
    /// Stop daemons cleanly; their mounts return errors until they are started again
    Stop(Nodes),
    /// Start daemons, and mount again [default: all that are down]
    Start {
        /// Nodes, by number or name: 2 or n2
        #[arg(value_parser = node_number)]
        nodes: Vec<usize>,
    },
    /// Freeze daemons (SIGSTOP)
    Pause(Nodes),
    /// Resume frozen daemons (SIGCONT)
    Resume(Nodes),
    /// Cut nodes off the network (needs 'up --netns')
    Cut {
        #[command(flatten)]
        nodes: Nodes,
        /// Cut only their paths to this node
        #[arg(long, value_name = "NODE", value_parser = node_number)]
        from: Option<usize>,
        /// Drop only the packets that they send to that node
        #[arg(long, requires = "from")]
        one_way: bool,
    },
    /// Slow down the network of nodes (needs 'up --netns')
    Slow {
        #[command(flatten)]
        nodes: Nodes,
        /// The speed of each direction, in Mbit/s
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        mbit: u32,
    },
    /// Reconnect nodes to the network, at its full speed
    Heal(Nodes),
}

#[derive(Clone, Debug, Args)]
pub(super) struct Nodes {
    /// Nodes, by number or name: 2 or n2
    #[arg(required = true, value_parser = node_number)]
    pub(super) nodes: Vec<usize>,
}

fn node_number(text: &str) -> Result<usize, String> {
    text.strip_prefix('n')
        .unwrap_or(text)
        .parse()
        .map_err(|_| "name a node by its number or its name, such as 2 or n2".into())
}

fn disk_size(text: &str) -> Result<Size, String> {
    text.parse::<Size>()?.of_storage().map(Size)
}

#[derive(Clone, Debug, Args)]
pub(super) struct UpArgs {
    /// Number of nodes [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(super) nodes: Option<u8>,
    /// Copies of every block [default: 2, or 1 on a single node]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(super) copies: Option<u8>,
    /// Give all space to the file system at once, like 'pulsar mkfs --reserve'
    #[arg(long)]
    pub(super) reserve: bool,
    /// Size of each node's disk, a sparse file [default: 8G]
    #[arg(long, value_parser = disk_size)]
    pub(super) disk_size: Option<Size>,
    /// Give every node a network namespace of its own, so that it can be cut off
    #[arg(long)]
    pub(super) netns: bool,
    /// A fixed size in MiB for each node's block cache, which otherwise follows the idle memory
    #[arg(long, hide_short_help = true)]
    pub(super) cache_mib: Option<u32>,
    /// How soon a silent node is declared dead: quick, normal, patient. A dead process is noticed
    /// at once in any case
    #[arg(long, default_value = "normal", hide_short_help = true)]
    pub(super) timings: String,
}
