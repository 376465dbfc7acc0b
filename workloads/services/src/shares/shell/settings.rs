//! The settings of NFS-Ganesha and Samba, and the commands that run them.
//!
//! Invariant: all paths here are constants or numbers, because the server sees its directory in a
//! fixed place. All other values are names, addresses and networks, whose types admit no syntax.

use crate::machine::FileServer;
use crate::spec::{Accounts, Protocol, Share};
use std::fmt::Write;

/// Where a server sees its directory. The mounts on it exist only in the server's namespace.
pub(super) const HOME: &str = "/run/pulsar-share";
/// In there, the mount with the shares.
pub(super) const FILES: &str = "files";
/// The mount with the records of the NFS clients.
pub(super) const STATE: &str = "state";
/// The entry of that mount which shows its whole file system.
pub(super) const STATE_NUMBER: u16 = 1;
/// The server's own files, which end with it.
pub(super) const WORK: &str = "work";
/// Samba's secrets.
pub(super) const PRIVATE: &str = "private";
/// The server's settings.
pub(super) const SETTINGS: &str = "server.conf";

/// An NFS client that is silent for this long loses its locks.
pub(super) const LEASE_S: u32 = 15;
/// After a start, NFS clients have this long to reclaim their locks.
pub(super) const GRACE_S: u32 = 20;
/// The id of the user `nobody` and of its group. Ganesha's default is 4294967294, of no user.
const NOBODY: u32 = 65534;

/// The program that runs the server in the foreground, and its arguments.
pub(super) fn command(protocol: Protocol) -> (&'static str, String) {
    match protocol {
        Protocol::Nfs => (
            "ganesha.nfsd",
            format!("-F -L STDERR -f {HOME}/{SETTINGS} -p {HOME}/{WORK}/ganesha.pid"),
        ),
        Protocol::Smb => (
            "smbd",
            format!("-F --no-process-group --debug-stdout -s {HOME}/{SETTINGS} -l {HOME}/{WORK}"),
        ),
    }
}

pub(super) fn text(server: &FileServer) -> String {
    let (mut text, section): (_, fn(&FileServer, &Share) -> String) = match server.protocol {
        Protocol::Nfs => (ganesha_core(server), ganesha_export),
        Protocol::Smb => (samba_global(server), samba_share),
    };
    text.extend(server.shares.iter().map(|share| section(server, share)));
    text
}

/// - In a container, Ganesha 6 starts only with the last setting of its core, which earlier
///   versions skip with a warning.
/// - `Dir_Chunk` switches off a cache that would miss the changes of other nodes.
/// - The rest of that block closes idle files. Ganesha 4 would keep each written one open, so a
///   node could neither free its space nor restore it.
/// - The owner and the scope tell a client that the next node is the same server.
fn ganesha_core(FileServer { name, ip, .. }: &FileServer) -> String {
    format!(
        r#"NFS_CORE_PARAM {{
    Protocols = 4; Bind_addr = {ip};
    Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false;
    Allow_Set_Io_Flusher_Fail = true;
}}
NFS_KRB5 {{ Active_krb5 = false; }}
MDCACHE {{
    Dir_Chunk = 0;
    FD_LWMark_Percent = 0; LRU_Run_Interval = 5; Reaper_Work_Per_Lane = 1000;
}}
NFSv4 {{
    RecoveryBackend = fs; RecoveryRoot = "{HOME}/{STATE}/{STATE_NUMBER}/{name}";
    Server_Owner = "pulsar-{name}"; Server_Scope = "pulsar-{name}";
    Lease_Lifetime = {LEASE_S}; Grace_Period = {GRACE_S};
    Delegations = false; Only_Numeric_Owners = true;
}}
"#
    )
}

/// - `Major64` keeps the mount's minor number, which differs between the nodes, out of the handles.
/// - Without `PrivilegedPort`, each user of a client could claim any id.
/// - The second `CLIENT` admits the daemon's probe, which comes from the server's own address.
fn ganesha_export(FileServer { ip, .. }: &FileServer, share: &Share) -> String {
    let Share { name, number, .. } = share;
    let clients = share.clients.iter().flat_map(|network| network.parts());
    let clients = Vec::from_iter(clients).join(", ");
    let access = if share.read_only { "RO" } else { "RW" };
    let squash = if share.allow_root {
        "No_Root_Squash"
    } else {
        "Root_Squash"
    };
    format!(
        r#"EXPORT {{
    Export_Id = {number}; Filesystem_Id = {number}.1;
    Path = "{HOME}/{FILES}/{number}"; Pseudo = "/{name}";
    Protocols = 4; Transports = TCP; SecType = sys; PrivilegedPort = true;
    Access_Type = None; Attr_Expiration_Time = 0;
    Anonymous_Uid = {NOBODY}; Anonymous_Gid = {NOBODY};
    FSAL {{ Name = VFS; fsid_type = Major64; }}
    CLIENT {{ Clients = {clients}; Protocols = 4; Access_Type = {access}; Squash = {squash}; }}
    CLIENT {{ Clients = {ip}; Protocols = 4; Access_Type = MDONLY_RO; Squash = All_Squash; }}
}}
"#
    )
}

/// - Samba learns of no change on another node, so its clients must not cache.
/// - A password that a client has changed would end with the server, so the script refuses it.
fn samba_global(FileServer { ip, .. }: &FileServer) -> String {
    let prefix_bits = if ip.is_ipv4() { 32 } else { 128 };
    format!(
        "[global]
netbios name = PULSAR
server string = Pulsar
server role = standalone server
interfaces = {ip}/{prefix_bits}
bind interfaces only = yes
smb ports = 445
disable netbios = yes
server multi channel support = no
restrict anonymous = 2
load printers = no
printcap name = /dev/null
disable spoolss = yes
usershare max shares = 0
passdb backend = smbpasswd:{HOME}/{PRIVATE}/smbpasswd
check password script = /bin/false
private dir = {HOME}/{PRIVATE}
binddns dir = {HOME}/{PRIVATE}
lock directory = {HOME}/{WORK}
state directory = {HOME}/{WORK}
cache directory = {HOME}/{WORK}
pid directory = {HOME}/{WORK}
ncalrpc dir = {HOME}/{WORK}/rpc
log file = {HOME}/{WORK}/log
oplocks = no
level2 oplocks = no
smb2 leases = no
durable handles = no
inherit permissions = yes
map archive = no
vfs objects = shadow_copy2
shadow:snapdir = .snapshots
shadow:format = %Y-%m-%dT%H.%M.%SZ
"
    )
}

fn samba_share(_: &FileServer, share: &Share) -> String {
    let Share { name, number, .. } = share;
    let read_only = if share.read_only { "yes" } else { "no" };
    let refused = if share.allow_root { "" } else { "root" };
    format!(
        "
[{name}]
path = {HOME}/{FILES}/{number}
shadow:mountpoint = {HOME}/{FILES}/{number}
read only = {read_only}
invalid users = {refused}
"
    )
}

/// The file of smbpasswd(5). A time of 0 for the last change would demand a new password.
pub(super) fn passwords(accounts: &Accounts) -> String {
    let no_lanman_hash = "X".repeat(32);
    let mut text = String::new();
    for (user, account) in accounts {
        let uid = account.uid;
        let hash = u128::from_be_bytes(account.nt_hash);
        let _ = writeln!(
            text,
            "{user}:{uid}:{no_lanman_hash}:{hash:032X}:[UX         ]:LCT-00000001:"
        );
    }
    text
}

/// Windows shows owners and ACLs by this identifier, so it must survive a failover.
pub(super) fn machine_sid(server: &FileServer) -> String {
    let hash = blake3::hash(server.name.as_str().as_bytes());
    let (words, _) = hash.as_bytes().as_chunks();
    let [a, b, c] = [0, 1, 2].map(|at| u32::from_le_bytes(words[at]));
    format!("S-1-5-21-{a}-{b}-{c}\n")
}
