//! Lets a program continue although a file that it reads has grown.
//!
//! CRIU refuses a file whose size has changed. But the program would have seen that growth without
//! a failure too.

use cluster::numbering::Numbering;
use linux::Device;
use serde::{Deserialize, Serialize};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The list of the inputs lies among CRIU's images, under this name.
const LIST: &str = "pulsar-inputs";
/// CRIU's image of all open files.
const FILES: &str = "files.img";
/// The protobuf tags of a regular file's mount and size, which follow its name. CRIU ignores the
/// third one.
const MOUNT: u8 = 7 << 3;
const SIZE: u8 = 8 << 3;
const UNUSED: u8 = 4 << 3;

/// A file outside the program's directory that it has opened for reading.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Input {
    pub path: PathBuf,
    pub inode: u64,
    pub size: u64,
}

pub(super) fn note(images: &Path, inputs: &[Input]) -> io::Result<()> {
    let named = Vec::from_iter(inputs.iter().filter(|input| input.path.to_str().is_some()));
    fs::write(
        images.join(LIST),
        postcard::to_vec(&named).map_err(io::Error::other)?,
    )
}

/// Takes the sizes of those inputs out of the images that are still the same files, and have not
/// shrunk.
///
/// Fails for one that another file has replaced. CRIU would continue in that one, if it had the
/// same size.
pub(super) fn admit_growth(images: &Path) -> io::Result<()> {
    let Ok(list) = fs::read(images.join(LIST)) else {
        return Ok(());
    };

    let inputs: Vec<Input> = postcard::from_bytes(&list).map_err(cluster::undecodable)?;
    let mut image = fs::read(images.join(FILES))?;
    for Input { path, inode, size } in &inputs {
        // The file system may have switched its inode numbers since the checkpoint.
        let numbers = [*inode, Numbering::Portable.number(*inode)];
        let is_same = |now: &fs::Metadata| numbers.contains(&now.ino());
        match fs::metadata(path) {
            Ok(now) if is_same(&now) && now.len() >= *size => hide_size(&mut image, path),
            Ok(now) if !is_same(&now) && is_on_pulsar(&now) => {
                return Err(io::Error::other(format!(
                    "another file has replaced its input {path:?}"
                )));
            }
            _ => {}
        }
    }

    fs::write(images.join(FILES), image)
}

/// Other file systems of FUSE may give one file different numbers on different nodes.
fn is_on_pulsar(file: &fs::Metadata) -> bool {
    linux::mounts::all().is_ok_and(|all| {
        all.iter()
            .any(|mount| mount.device == Device::of(file.dev()) && mount.is_pulsar())
    })
}

fn hide_size(image: &mut [u8], path: &Path) {
    // Postcard and protobuf put the same length before a text.
    let Ok(name) = postcard::to_vec(path.as_os_str().as_bytes()) else {
        return;
    };
    for start in 0..image.len() {
        let Some(rest) = image[start..].strip_prefix(&name[..]) else {
            continue;
        };
        let mount = rest.strip_prefix(&[MOUNT]).map_or(0, |number| {
            2 + number.iter().take_while(|byte| **byte >= 0x80).count()
        });
        if let Some(tag @ &mut SIZE) = image.get_mut(start + name.len() + mount) {
            *tag = UNUSED;
        }
    }
}
