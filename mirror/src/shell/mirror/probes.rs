//! Lets the node test the devices of its disks.

use super::Mirror;
use cluster::{BoxFuture, DiskId};
use tokio::sync::oneshot;

/// One of a disk's devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskPart {
    /// The device with the data. Without a front, it has the whole disk.
    Back,
    /// The SSD with the front.
    Front,
}

impl Mirror {
    /// The number of calls that a device has answered; `None` if this node has no such device.
    pub fn answers_of(&self, id: DiskId, part: DiskPart) -> Option<u64> {
        let disk = self.server.open_disk(id).ok()?;
        match part {
            DiskPart::Back => Some(disk.back_answers()),
            DiskPart::Front => Some(disk.front()?.ssd().device().answers()),
        }
    }

    /// Begins to read a device. If it fails, so does its disk.
    pub fn begin_probe(&self, id: DiskId, part: DiskPart) {
        self.spawn_probe(id, Some(part));
    }

    /// Reads and writes all devices of a disk, and returns whether it works. The test continues if
    /// the caller stops waiting.
    pub fn probe_fully(&self, id: DiskId) -> BoxFuture<'static, bool> {
        let works = self.spawn_probe(id, None);
        Box::pin(async { works.await.unwrap_or(false) })
    }

    fn spawn_probe(&self, id: DiskId, only: Option<DiskPart>) -> oneshot::Receiver<bool> {
        let (sender, works) = oneshot::channel();
        if let Ok(disk) = self.server.open_disk(id)
            && !disk.is_faulted()
            && let Some(tasks) = self.disk_tasks.lock().get(&id)
        {
            tasks.spawn(async move {
                let probed = match only {
                    None => disk.probe_fully().await,
                    Some(DiskPart::Back) => disk.probe_back().await,
                    Some(DiskPart::Front) => disk.probe_front().await,
                };
                if let Err(error) = probed {
                    disk.fault(&error);
                }
                let _ = sender.send(!disk.is_faulted());
            });
        }
        works
    }
}
