//! `pulsar kubernetes`. It changes Kubernetes only through `kubectl`, so Pulsar never reads or
//! stores an administrator's credentials.

use super::DaemonChoice;
use super::volume;
use crate::show::json;
use clap::{Args, Subcommand};
use failure::{Context, Outcome, bail};
use serde_json::Value;
use std::io::{Seek, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;
use volumes::kubernetes::setup::{
    self, DEFAULT_CLASS, FINALIZER, Features, NAME, NAMESPACE, SNAPSHOT_API,
};
use volumes::kubernetes::{DRIVER, NODE_LABEL, Setting};

const PART: &str = "kubernetes";
const PAUSE: Duration = Duration::from_secs(1);
/// How often a command looks for the token, and for the kubelets' registrations.
const TOKEN_POLLS: u32 = 60;
const NODE_POLLS: u32 = 10;

#[derive(Debug, Subcommand)]
pub(super) enum KubernetesCommand {
    /// Create the storage class 'pulsar', and start the driver on all nodes. Run it on one node
    /// where kubectl works
    Enable {
        /// Make it the default storage class, for claims that name none
        #[arg(long)]
        default_class: bool,
        /// Delete the pods with volumes on a machine that Kubernetes and Pulsar both call dead, so
        /// that they start elsewhere. The driver gets the right to list and delete all pods
        #[arg(long)]
        fail_over: bool,
        /// Only print the objects for Kubernetes
        #[arg(long)]
        print: bool,
        #[command(flatten)]
        kubectl: Kubectl,
    },
    /// Stop the driver, and remove its objects. It refuses while a pod uses a volume, and deletes
    /// no data
    Disable(Kubectl),
    /// Print PersistentVolumes that give a rebuilt Kubernetes its volumes back, for 'kubectl apply
    /// -f -'
    Export {
        /// Only the volumes of this file system, such as the copy at a second site [default: all]
        fs: Option<String>,
        /// Only this volume, such as one that 'pulsar volume undelete' has brought back
        #[arg(long, value_name = "NAME", conflicts_with = "fs")]
        volume: Option<volumes::Name>,
    },
}

#[derive(Debug, Args)]
pub(super) struct Kubectl {
    /// The command that runs kubectl, such as 'k0s kubectl' or 'kubectl --context home'
    #[arg(long = "kubectl", value_name = "COMMAND", default_value = "kubectl")]
    command: String,
}

impl Kubectl {
    /// Returns the output. `objects` are the standard input.
    fn run(&self, args: &[&str], objects: &[Value]) -> Outcome<String> {
        self.run_with_input(args, &setup::list(objects).to_string())
    }

    /// A remote shell, as in `ssh HOST kubectl`, splits the arguments again. So each must be a
    /// plain word, and all other text goes through the standard input.
    fn run_with_input(&self, args: &[&str], text: &str) -> Outcome<String> {
        let mut words = self.command.split_whitespace();
        let mut command = Command::new(words.next().unwrap_or_default());
        let mut run = || {
            // A pipe could fill up before kubectl reads.
            let mut input = std::fs::File::from(rustix::fs::memfd_create(
                "objects",
                rustix::fs::MemfdFlags::CLOEXEC,
            )?);
            input.write_all(text.as_bytes())?;
            input.rewind()?;
            command.args(&mut words).args(args).stdin(input).output()
        };

        let output = run().context(|| {
            format!(
                "cannot run {:?} (--kubectl names another command)",
                self.command
            )
        })?;
        if !output.status.success() {
            let why = String::from_utf8_lossy(&output.stderr);
            bail!(
                "'{} {}' failed: {}",
                self.command,
                args[0],
                why.trim().lines().last().unwrap_or("it gives no reason")
            );
        }

        Ok(String::from_utf8_lossy(&output.stdout).into())
    }

    fn items(&self, what: &[&str]) -> Outcome<Vec<Value>> {
        let text = self.run(&[&["get"], what, &["-o", "json"]].concat(), &[])?;
        let list: Value = serde_json::from_str(&text)
            .context(|| format!("cannot read kubectl's list of {}", what[0]))?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    fn has_snapshots(&self) -> Outcome<bool> {
        Ok(self
            .run(&["api-versions"], &[])?
            .lines()
            .any(|line| line == SNAPSHOT_API))
    }

    /// Returns the token, and the certificates of the authorities.
    fn secret(&self) -> Outcome<(String, String)> {
        let template = concat!(
            "{{with .data}}{{base64decode .token}} ",
            r#"{{index . "ca.crt" | base64decode}}{{end}}"#
        );
        let format = "go-template-file=/dev/stdin";
        let args = ["get", "secret", NAME, "-n", NAMESPACE, "-o", format];
        for _ in 0..TOKEN_POLLS {
            if let Some((token, authority)) = self.run_with_input(&args, template)?.split_once(' ')
            {
                return Ok((token.into(), authority.into()));
            }
            std::thread::sleep(PAUSE);
        }

        bail!(
            "Kubernetes has put no token into the secret {NAMESPACE}/{NAME}; check that its \
             controller manager runs"
        );
    }

    /// The Kubernetes nodes whose kubelets do not know the driver.
    fn nodes_without_driver(&self) -> Outcome<Vec<String>> {
        let has_driver =
            |node: &Value| each(&node["spec"]["drivers"]).any(|driver| driver["name"] == DRIVER);
        Ok(self
            .items(&["csinodes"])?
            .iter()
            .filter(|node| !has_driver(node))
            .filter_map(name_of)
            .map(String::from)
            .collect())
    }
}

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn name_of(object: &Value) -> Option<&str> {
    object["metadata"]["name"].as_str()
}

/// The API servers. The one that kubectl uses comes last, unless it is on the loopback address, as
/// that of k3s is.
fn servers(slices: &[Value], url: &str) -> Vec<String> {
    let mut all = Vec::new();
    for slice in slices {
        let port = slice["ports"][0]["port"]
            .as_u64()
            .and_then(|port| u16::try_from(port).ok());
        let addresses = each(&slice["endpoints"]).flat_map(|endpoint| each(&endpoint["addresses"]));
        all.extend(addresses.filter_map(|address| {
            Some(SocketAddr::new(address.as_str()?.parse().ok()?, port?).to_string())
        }));
    }

    if let Some(own) = url
        .strip_prefix("https://")
        .map(|own| own.trim_end_matches('/'))
        .filter(|own| !own.contains('/'))
    {
        let (host, port) = own
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
            .unwrap_or((own, "443"));
        let is_local = host == "localhost"
            || host
                .trim_matches(['[', ']'])
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_loopback());
        all.extend(Some(format!("{host}:{port}")).filter(|own| !is_local && !all.contains(own)));
    }

    all
}

pub(super) fn run(place: &DaemonChoice, command: KubernetesCommand) -> Outcome<u8> {
    match command {
        KubernetesCommand::Enable {
            default_class,
            fail_over,
            print,
            kubectl,
        } => {
            let mut features = Features {
                is_default_class: default_class,
                has_snapshots: false,
                fails_over: fail_over,
            };
            if print {
                features.has_snapshots = kubectl.has_snapshots().unwrap_or(false);
                json(&setup::list(&setup::objects(features)))?;
            } else {
                enable(place, &kubectl, features)?;
            }
        }
        KubernetesCommand::Disable(kubectl) => disable(place, &kubectl)?,
        KubernetesCommand::Export {
            volume: Some(name), ..
        } => {
            let one = setup::export_one(&volume::open(place)?, &name)?;
            json(&setup::list(&[one]))?;
        }
        KubernetesCommand::Export { fs, .. } => {
            let volumes = volume::open(place)?;
            let all = fs.map_or_else(|| volumes.filesystems(), |fs| Ok(vec![fs]));
            json(&setup::list(
                &all.and_then(|all| setup::export(&volumes, &all))?,
            ))?;
        }
    }
    Ok(0)
}

fn stored(place: &DaemonChoice) -> Outcome<Option<Setting>> {
    Ok(volume::open(place)?
        .daemon
        .setting(PART)?
        .and_then(|text| serde_json::from_str(&text).ok()))
}

fn enable(place: &DaemonChoice, kubectl: &Kubectl, mut features: Features) -> Outcome<()> {
    let old = stored(place)?;
    features.has_snapshots = kubectl.has_snapshots()?;
    let classes = kubectl.items(&["storageclasses"])?;
    let class = classes.iter().find(|class| name_of(class) == Some(NAME));
    if class.is_some_and(|class| class["provisioner"] != DRIVER) {
        bail!("another driver has a storage class named {NAME}; delete that class first");
    }

    // An administrator may have changed the class.
    let mut objects = setup::objects(Features {
        is_default_class: false,
        ..features
    });
    objects.retain(|object| class.is_none() || object["kind"] != "StorageClass");
    kubectl.run(&["apply", "-f", "-"], &objects)?;

    let setting = find_setting(kubectl, features)?;
    if old.as_ref().is_some_and(|old| {
        old.authority != setting.authority && old.check().is_ok() && !shares_server(old, &setting)
    }) {
        bail!(
            "the driver serves another Kubernetes; run 'pulsar kubernetes disable' with the \
             kubectl of that one first"
        );
    }

    if features.is_default_class {
        make_default(kubectl, &classes)?;
    }

    say!(
        "Kubernetes has the storage class {NAME}{}",
        if features.has_snapshots {
            ", and a class of that name for VolumeSnapshots"
        } else {
            ""
        }
    );

    if features.fails_over {
        say!("the driver deletes the pods with volumes on a dead machine");
    } else if old.is_some_and(|old| old.fails_over) {
        tell!("warning: the pods of a dead machine no longer fail over; --fail-over keeps that");
    }

    let text = serde_json::to_string(&setting).context(|| "cannot encode the setting".into())?;
    let members = volume::enable(place, PART, &text)?;
    if let Err(error) = setting.check() {
        bail!("{error}. Each node keeps trying; see 'pulsar status'");
    }

    wait_for_kubelets(kubectl, &members)
}

fn make_default(kubectl: &Kubectl, classes: &[Value]) -> Outcome<()> {
    let annotation = format!("{DEFAULT_CLASS}=true");
    kubectl.run(
        &["annotate", "--overwrite", "storageclass", NAME, &annotation],
        &[],
    )?;

    for class in classes {
        let name = name_of(class).unwrap_or_default();
        if name != NAME && class["metadata"]["annotations"][DEFAULT_CLASS] == "true" {
            tell!(
                "warning: {name} is a default class too, and Kubernetes takes the newer one; end \
                 that with 'kubectl annotate storageclass {name} {DEFAULT_CLASS}-'"
            );
        }
    }
    Ok(())
}

/// Asks Kubernetes for the addresses of its servers, and for the credentials of the driver.
fn find_setting(kubectl: &Kubectl, features: Features) -> Outcome<Setting> {
    let (token, authority) = kubectl.secret()?;
    let slices = kubectl.items(&[
        "endpointslices",
        "-n",
        "default",
        "-l",
        "kubernetes.io/service-name=kubernetes",
    ])?;
    let config = kubectl.run(&["config", "view", "--minify", "-o", "json"], &[]);
    let config: Value = serde_json::from_str(&config.unwrap_or_default()).unwrap_or_default();
    let url = config["clusters"][0]["cluster"]["server"].as_str();

    let setting = Setting {
        servers: servers(&slices, url.unwrap_or_default()),
        authority,
        token,
        has_snapshots: features.has_snapshots,
        fails_over: features.fails_over,
    };
    if setting.servers.is_empty() {
        bail!(
            "the service default/kubernetes has no endpoint, so the other nodes cannot find an \
             API server"
        );
    }
    Ok(setting)
}

/// Gives the kubelets some time to register the driver, and names those that have not.
fn wait_for_kubelets(kubectl: &Kubectl, members: &[String]) -> Outcome<()> {
    let mut missing = kubectl.nodes_without_driver()?;
    for _ in 1..NODE_POLLS {
        if missing.is_empty() {
            break;
        }
        std::thread::sleep(PAUSE);
        missing = kubectl.nodes_without_driver()?;
    }

    for node in missing {
        let why = if members.contains(&node) {
            "its kubelet has not found the driver; check 'kubelet_dir'"
        } else {
            "has not joined this cluster"
        };
        say!("{node} is in Kubernetes, but {why}. It gets no pod with a volume");
    }

    Ok(())
}

/// A Kubernetes that has renewed its authority still has its servers.
fn shares_server(old: &Setting, new: &Setting) -> bool {
    old.servers
        .iter()
        .any(|server| new.servers.contains(server))
}

fn disable(place: &DaemonChoice, kubectl: &Kubectl) -> Outcome<()> {
    volume::disable(place, PART)?;
    let remove = || {
        kubectl.run(
            &["delete", "--ignore-not-found", "-f", "-"],
            &setup::objects(Features {
                has_snapshots: kubectl.has_snapshots()?,
                ..Features::default()
            }),
        )?;

        // Without the driver, nobody could delete a PersistentVolume that has its finalizer.
        let mut own = kubectl.items(&["persistentvolumes"])?;
        own.retain(|volume| {
            volume["spec"]["csi"]["driver"] == DRIVER
                && each(&volume["metadata"]["finalizers"]).any(|finalizer| finalizer == FINALIZER)
        });
        if !own.is_empty() {
            let metadata = serde_json::json!({"$deleteFromPrimitiveList/finalizers": [FINALIZER]});
            let patch = serde_json::json!({"metadata": metadata}).to_string();
            let mut args = vec!["patch", "--patch-file=/dev/stdin", "persistentvolumes"];
            args.extend(own.iter().filter_map(name_of));
            kubectl.run_with_input(&args, &patch)?;
        }

        if !kubectl.items(&["nodes", "-l", NODE_LABEL])?.is_empty() {
            kubectl.run(
                &[
                    "label",
                    "nodes",
                    "-l",
                    NODE_LABEL,
                    &format!("{NODE_LABEL}-"),
                ],
                &[],
            )?;
        }

        Outcome::Ok(())
    };

    if let Err(why) = remove() {
        bail!(
            "the driver's objects remain in Kubernetes: {why}. Run this command again where \
             kubectl works"
        );
    }

    say!("removed the storage class {NAME} and the driver's account from Kubernetes");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::testing::fuzz;
    use serde_json::json;

    #[test]
    fn only_shared_addresses_are_servers() {
        let slices = [json!({
            "ports": [{"port": 6443}],
            "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["fd00::2", "x"]}],
        })];
        let last = |url| servers(&slices, url).pop().unwrap();
        for url in [
            "https://127.0.0.1:6443",
            "https://[::1]",
            "https://localhost:1",
            "https://10.0.0.1:6443",
            "https://a/k8s/c",
            "",
        ] {
            assert_eq!(
                servers(&slices, url),
                ["10.0.0.1:6443", "[fd00::2]:6443"],
                "{url}"
            );
        }

        assert_eq!(
            [last("https://api.example/"), last("https://[fd00::9]")],
            ["api.example:443", "[fd00::9]:443"]
        );
    }

    /// The crate `volumes` does not know the fuzzer.
    #[test]
    fn the_drivers_decoders_survive_mutations() {
        let all = volumes::kubernetes::decoders::all().into_iter();
        fuzz::check(&Vec::from_iter(all.map(|(name, decode, samples)| {
            fuzz::Decoder::new(name, decode, samples)
        })));
    }
}
