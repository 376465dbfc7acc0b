//! The daemon's log, which calls each node by its name.
//!
//! The id `n4` can belong to a machine with the name n3. The transport and most cores know only
//! ids, so they pass an id as the field `node` or `peer`, and this module prints the name instead.

mod output;

use cluster::{View, watch};
use output::Output;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use tracing::field::{Field, Visit};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::fmt::format::{DefaultVisitor, FormatFields, Writer};

/// The fields that hold the id of a node.
const NODE_FIELDS: [&str; 2] = ["node", "peer"];

/// The name of each node, by its printed id. The process has one log, and so one such table.
static NAMES: RwLock<BTreeMap<String, String>> = RwLock::new(BTreeMap::new());

/// Sends the log to standard error.
pub(super) fn start() -> std::io::Result<()> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Arc::new(Output::start(std::io::stderr())?))
        .with_ansi(false)
        .fmt_fields(WithNames);
    // The logger would report its own errors directly, which can hang or panic on a sick disk.
    log.log_internal_errors(false).init();
    Ok(())
}

/// Keeps the names current while the node runs.
pub(super) async fn follow_names(mut views: watch::Receiver<Arc<View>>) {
    loop {
        let config = views.borrow_and_update().config.clone();
        let mut names = BTreeMap::new();
        for (id, node) in &config.nodes {
            names.insert(id.to_string(), node.name.clone());
        }
        *NAMES.write() = names;

        if views.changed().await.is_err() {
            return;
        }
    }
}

/// A node that is not in the cluster appears as `#4`, which nobody takes for a host's name.
fn name_of(id: &str) -> String {
    match NAMES.read().get(id) {
        Some(name) => name.clone(),
        None => format!("#{}", id.trim_start_matches('n')),
    }
}

/// The usual format of fields, with names in the place of ids.
struct WithNames;

impl<'writer> FormatFields<'writer> for WithNames {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut visitor = Visitor(DefaultVisitor::new(writer, true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

struct Visitor<'writer>(DefaultVisitor<'writer>);

impl Visit for Visitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if NODE_FIELDS.contains(&field.name()) {
            let name = name_of(&format!("{value:?}"));
            self.0.record_debug(field, &format_args!("{name}"));
        } else {
            self.0.record_debug(field, value);
        }
    }
}
