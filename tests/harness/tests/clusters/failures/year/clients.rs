//! The clients of the year's services. Each stores ever new numbers through its server. A call may
//! fail while the server moves, but no number that a server has confirmed may be missing.

use super::{LOOK_PAUSE, PATIENCE, Year};
use crate::common::pulsar;
use harness::cluster::{RealCluster, run, sh};
use harness::load::stay_apart;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// The name of PostgreSQL's service.
pub(super) const DATABASE: &str = "db";
/// The name of Samba's service.
pub(super) const FILE_SERVER: &str = "smb-10.77.0.103";

/// Runs a program of PostgreSQL, which refuses to run as root.
const AS_NOBODY: &str = "setpriv --reuid=nobody --regid=nogroup --clear-groups";

/// The lines for the shell by which a client uses its server.
pub(super) struct Client {
    service: &'static str,
    /// Stores the number in `$1`.
    store: String,
    /// Prints each stored number on a line.
    list: String,
    confirmed: Mutex<BTreeSet<u64>>,
}

impl Client {
    /// Starts PostgreSQL as a service.
    pub(super) fn of_database(cluster: &RealCluster) -> Client {
        let found = sh(cluster.dir(), "ls -d /usr/lib/postgresql/*/bin | tail -n 1");
        let programs = found.trim();
        let sockets = cluster.dir().join("sockets").display().to_string();
        let set_up = format!(
            "chmod 755 .; install -d -o nobody -m 700 n1/database '{sockets}'; cd n1/database
            {AS_NOBODY} {programs}/initdb -D . -A trust --data-checksums -U nobody"
        );
        sh(cluster.dir(), &set_up);

        // On one machine, a server would find its predecessor by its process id and its shared
        // memory. Real nodes share neither.
        let server = format!(
            "rm -f '{sockets}'/.s.*; exec unshare --pid --ipc --fork {AS_NOBODY} \
             {programs}/postgres -D . -h '' -k '{sockets}' -c dynamic_shared_memory_type=sysv"
        );
        let login = format!("-h '{sockets}' -U nobody -d postgres");
        let check = format!("{programs}/pg_isready -q {login}");
        let add = ["ha", "add", DATABASE, "--dir", "dev:/database"];
        let rest = ["--check", &check, "--", "sh", "-c", &server];
        pulsar(cluster, 1, &[&add[..], &rest].concat());

        let ask = format!("{programs}/psql -X -q -t -A {login} -c");
        sh(
            cluster.dir(),
            &format!("{ask} 'create table numbers (number bigint primary key)'"),
        );
        Client {
            service: DATABASE,
            store: format!(r#"{ask} "insert into numbers values ($1)""#),
            list: format!("{ask} 'select number from numbers'"),
            confirmed: Mutex::default(),
        }
    }

    /// Shares a directory over SMB. The client stores each number as a file.
    pub(super) fn of_share(cluster: &RealCluster) -> Client {
        let dev = format!("'{}' dev --dir .", cluster.program().display());
        let set_up = format!(
            "install -d -o daemon n1/office
            {dev} on 1 share add dev:/office --smb --ip 10.77.0.103
            echo secret | {dev} on 1 share passwd daemon"
        );
        sh(cluster.dir(), &set_up);

        let smb = "smbclient -s /dev/null -t 5 //10.77.0.103/office -U daemon%secret";
        Client {
            service: FILE_SERVER,
            store: format!(r#"echo $1 >number; {dev} exec 1 -- {smb} -c "put number $1""#),
            list: "cd n2/office; cat ./*".into(),
            confirmed: Mutex::default(),
        }
    }

    /// Stores a number each second, until the year is over.
    pub(super) fn work(&self, dir: &Path, is_over: impl Fn() -> bool) {
        stay_apart();
        for number in (1..).take_while(|_| !is_over()) {
            let mut shell = Command::new("sh");
            shell.current_dir(dir);
            shell.args(["-euc", &self.store, "-", &u64::to_string(&number)]);
            if run(shell, PATIENCE).is_ok_and(|output| output.code == 0) {
                self.confirmed.lock().insert(number);
            }
            std::thread::sleep(LOOK_PAUSE);
        }
    }

    fn count(&self) -> usize {
        self.confirmed.lock().len()
    }
}

impl Year {
    /// Waits until each server has confirmed a further number.
    pub(super) fn await_clients(&self) {
        for client in &self.clients {
            let before = client.count();
            let what = format!("{} serves its client", client.service);
            self.await_that(&what, || client.count() > before + 1);
        }
    }

    pub(super) fn check_clients(&self) {
        for client in &self.clients {
            let confirmed = client.confirmed.lock().clone();
            let listed = sh(self.cluster.dir(), &client.list);
            let stored = listed.lines().map(|line| line.parse().expect("a number"));
            let stored = BTreeSet::from_iter(stored);

            let service = client.service;
            let lost = Vec::from_iter(confirmed.difference(&stored));
            if lost.is_empty() {
                let count = confirmed.len();
                self.journal
                    .say(&format!("{service} has all {count} confirmed numbers"));
            } else {
                self.journal.find(&format!("{service} has lost {lost:?}"));
            }
        }
    }
}
