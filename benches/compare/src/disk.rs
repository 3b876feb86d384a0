//! A file system for one node, which can stand still. It is ext4 on a loop device, so it needs root.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

/// The image is sparse. With little free space a store would change its behaviour.
const IMAGE_BYTES: u64 = 8 << 30;

/// Dropping it unmounts it.
pub(crate) struct Disk {
    folder: PathBuf,
}

impl Disk {
    /// Mounts an empty file system on a folder. Its image is beside the folder.
    pub(crate) fn mount(folder: &Path) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "a loop device needs root");
        let image = folder.with_extension("ext4");
        File::create(&image)?.set_len(IMAGE_BYTES)?;
        run(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_journal_init=1"]).arg(&image))?;
        // Without the second option, the kernel writes the tables of inodes during the measurement.
        run(Command::new("mount").args(["-o", "loop,noinit_itable"]).arg(&image).arg(folder))?;
        let disk = Self { folder: folder.to_owned() };
        fs::remove_dir(folder.join("lost+found"))?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
        Ok(disk)
    }

    /// Blocks every write for a time. Reads go on.
    pub(crate) async fn stall(&self, length: Duration) -> Result<()> {
        // A process that waits for a frozen file system cannot be killed, so the shell has to thaw it even if this
        // program is interrupted. It names the file system by its working directory: after an unmount, a path would
        // freeze the machine's own disk.
        // A freeze blocks writes while it flushes, so that time is a part of the stall.
        let script = format!("sleep {} & fsfreeze --freeze .; wait; fsfreeze --unfreeze .", length.as_secs_f64());
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &script]).current_dir(&self.folder).process_group(0);
        let output = tokio::process::Command::from(shell).output().await?;
        ensure!(output.status.success(), "fsfreeze failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily, because the shell of a stall may still run.
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.folder));
    }
}

fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("cannot run {name}"))?;
    ensure!(output.status.success(), "{name} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
