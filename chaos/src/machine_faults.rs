//! Faults of disks and clocks: slow and failing syncs by strace, wrong wall clocks by libfaketime, full disks by tmpfs.
//! Also records the writes of a process.

use std::fs::{DirEntry, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness;

/// What a test requires of the machine.
#[derive(Clone, Copy, Debug)]
pub enum Requirement {
    /// strace, and the permission to trace other processes.
    Strace,
    /// The permission to mount a tmpfs.
    Mount,
    /// promtool, which is part of Prometheus.
    Promtool,
    /// faketime, which changes the wall clock of a process.
    Faketime,
    /// setpriv, and the permission to run a process as another user.
    Setpriv,
    /// tcpdump, and the permission to capture packets on loopback.
    Tcpdump,
}

/// Whether the machine has what a test requires. If not, the missing part is printed, and the test is to pass without
/// running.
///
/// # Errors
/// If something is missing, and `CI` is `true`.
pub fn available(needs: &[Requirement]) -> anyhow::Result<bool> {
    for need in needs {
        let missing = match need {
            Requirement::Strace => Command::new("strace")
                .args(["-f", "-o", "/dev/null", "true"])
                .output()
                .map_or_else(
                    |error| Some(error.to_string()),
                    |run| (!run.status.success()).then(|| String::from_utf8_lossy(&run.stderr).into_owned()),
                )
                .map(|why| {
                    format!("strace does not run ({}): install it with `make setup`, and permit ptrace", why.trim())
                }),
            Requirement::Promtool => Command::new("promtool")
                .arg("--version")
                .output()
                .err()
                .map(|error| format!("promtool does not run ({error}): install it with `make setup`")),
            Requirement::Setpriv => {
                match Command::new("setpriv").args(["--reuid=1", "--clear-groups", "true"]).output() {
                    Ok(run) if run.status.success() => None,
                    _ => Some(
                        "no process can run as another user: this needs root, and setpriv of util-linux".to_owned(),
                    ),
                }
            }
            Requirement::Tcpdump => match Command::new("tcpdump").args(["-i", "lo", "-p", "-L"]).output() {
                Ok(run) if run.status.success() => None,
                _ => Some("tcpdump cannot capture: install it with `make setup`, and run as root".to_owned()),
            },
            Requirement::Faketime => faketime("+1d").err().map(|why| format!("{why:#}")),
            Requirement::Mount => {
                (!rustix::process::geteuid().is_root()).then(|| "a tmpfs cannot be mounted: this needs root".to_owned())
            }
        };
        let Some(missing) = missing else { continue };
        if std::env::var("CI").is_ok_and(|ci| ci == "true") {
            bail!("CI has to run this test: {missing}");
        }
        harness::report(&format!("SKIPPED, and counted as passed on a developer's machine: {missing}"));
        return Ok(false);
    }
    Ok(true)
}

/// A command that runs another program, in the same process, with a wall clock that is off by `offset`, in the notation
/// of libfaketime. Monotonic clocks stay correct. The command `faketime` itself is not used: it stays as the parent
/// process and does not forward signals.
///
/// # Errors
/// If libfaketime is missing.
pub fn faketime(offset: &str) -> anyhow::Result<Vec<String>> {
    faketime_command([format!("FAKETIME={offset}")])
}

/// Like [`faketime`], but a file has the offset, and is read once a second. It must never be empty.
///
/// # Errors
/// If libfaketime is missing.
pub fn faketime_of(file: &Path) -> anyhow::Result<Vec<String>> {
    faketime_command([format!("FAKETIME_TIMESTAMP_FILE={}", file.display()), "FAKETIME_CACHE_DURATION=1".to_owned()])
}

fn faketime_command<const MANY: usize>(settings: [String; MANY]) -> anyhow::Result<Vec<String>> {
    let run = Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output();
    let run = run.context("faketime does not run: install it with `make setup`")?;
    let library = String::from_utf8(run.stdout)?;
    if !run.status.success() || library.trim().is_empty() {
        bail!("faketime does not print its library: {}", String::from_utf8_lossy(&run.stderr));
    }
    let library = format!("LD_PRELOAD={}", library.trim());
    let words = ["env".to_owned(), library, "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned()];
    Ok(words.into_iter().chain(settings).collect())
}

/// The fault that strace injects into every sync.
#[derive(Clone, Copy, Debug)]
pub enum SyncFault {
    Delayed(Duration),
    Fails,
}

/// strace, attached to all threads of a running process. Dropping it detaches.
#[derive(Debug)]
pub struct Strace {
    child: Child,
}

impl Strace {
    /// Attaches to a process, and returns once the fault applies to every new sync. The output goes to files in
    /// `place`.
    pub async fn attach(pid: u32, sync: SyncFault, place: &Path) -> anyhow::Result<Self> {
        let fault = match sync {
            SyncFault::Delayed(delay) => format!("delay_enter={}", delay.as_micros()),
            SyncFault::Fails => "error=EIO".to_owned(),
        };
        Self::inject(pid, "fdatasync,fsync", &fault, place).await
    }

    /// Like [`Self::attach`], but delays the reads of tables.
    pub async fn delay_reads(pid: u32, delay: Duration, place: &Path) -> anyhow::Result<Self> {
        Self::inject(pid, "pread64", &format!("delay_enter={}", delay.as_micros()), place).await
    }

    /// Like [`Self::attach`], with the system calls and the fault as strace names them.
    pub async fn inject(pid: u32, calls: &str, fault: &str, place: &Path) -> anyhow::Result<Self> {
        Self::start(&["-f", "-p", &pid.to_string()], calls, fault, place).await
    }

    /// Like [`Self::inject`], but only in the thread with this name.
    pub async fn inject_into(pid: u32, thread: &str, calls: &str, fault: &str, place: &Path) -> anyhow::Result<Self> {
        let has_name = |task: &DirEntry| {
            std::fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.trim_end() == thread)
        };
        let task =
            std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten().find(has_name).context("no such thread")?;
        let place = place.join(format!("strace-{thread}"));
        std::fs::create_dir_all(&place)?;
        Self::start(&["-p", &task.file_name().to_string_lossy()], calls, fault, &place).await
    }

    async fn start(target: &[&str], calls: &str, fault: &str, place: &Path) -> anyhow::Result<Self> {
        let messages = place.join("strace-messages.log");
        let child = Command::new("strace")
            .args(["-e", &format!("trace={calls}"), "-e", &format!("inject={calls}:{fault}"), "-o"])
            .arg(place.join("strace.log"))
            .args(target)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&messages)?)
            .spawn()
            .context("cannot start strace")?;
        let mut strace = Self { child };
        harness::until("strace attached", Duration::from_secs(20), async || {
            if let Some(status) = strace.child.try_wait()? {
                bail!("strace ended with {status}: {}", std::fs::read_to_string(&messages)?);
            }
            Ok(std::fs::read_to_string(&messages)?.contains(" attached").then_some(()))
        })
        .await?;
        Ok(strace)
    }

    /// Detaches from the process.
    pub fn detach(mut self) -> anyhow::Result<()> {
        self.end()
    }

    fn end(&mut self) -> anyhow::Result<()> {
        if self.child.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.child), Signal::TERM)?;
            self.child.wait()?;
        }
        Ok(())
    }
}

impl Drop for Strace {
    fn drop(&mut self) {
        drop(self.end());
    }
}

/// The fault of every sync, from a program's first instruction on.
#[derive(Clone, Copy, Debug)]
pub enum DiskFault {
    /// Delays each sync.
    Slow(Duration),
    /// After this many syncs of a thread, reports success without syncing.
    SkipsSyncsAfter(u32),
}

/// A command that runs a program under strace, which records its writes, syncs and renames in `trace`. strace is not
/// the parent process, so signals reach the program.
pub fn trace_writes(trace: &Path, disk: DiskFault) -> Vec<String> {
    let calls = "trace=write,pwrite64,ftruncate,fdatasync,fsync,rename";
    let inject = match disk {
        DiskFault::Slow(delay) => format!("inject=fdatasync,fsync:delay_enter={}", delay.as_micros()),
        DiskFault::SkipsSyncsAfter(syncs) => format!("inject=fdatasync,fsync:retval=0:when={}+", syncs + 1),
    };
    let words = ["strace", "-D", "-f", "--seccomp-bpf", "-y", "-q", "-s", "0", "-e", "signal=none", "-e", calls];
    let rest = ["-e".to_owned(), inject, "-o".to_owned(), trace.display().to_string()];
    words.into_iter().map(str::to_owned).chain(rest).collect()
}

/// A small tmpfs. Dropping it unmounts it.
#[derive(Debug)]
pub struct Tmpfs {
    path: PathBuf,
}

impl Tmpfs {
    /// Mounts a tmpfs of this size at `path`, an empty directory.
    pub fn mount(path: &Path, bytes: u64) -> anyhow::Result<Self> {
        let options = format!("size={bytes},mode=700");
        let run = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "none"]).arg(path).output()?;
        if !run.status.success() {
            bail!("cannot mount a tmpfs: {}", String::from_utf8_lossy(&run.stderr));
        }
        Ok(Self { path: path.to_owned() })
    }

    /// Free space in bytes.
    pub fn free(&self) -> anyhow::Result<u64> {
        let stat = rustix::fs::statvfs(&self.path)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Adjusts the size of a file so that `free` bytes are left, less what others write meanwhile.
    pub fn leave_free(&self, free: u64) -> anyhow::Result<()> {
        let mut filler = File::options().create(true).append(true).open(self.path.join("filler"))?;
        let left = self.free()?;
        if left < free {
            return Ok(filler.set_len(filler.metadata()?.len().saturating_sub(free - left))?);
        }
        // Writes take what is left. `fallocate` takes nothing if a node has used one page since `left` was read.
        match io::copy(&mut io::repeat(0).take(left - free), &mut filler) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error).context("cannot fill the tmpfs"),
            _ => Ok(()),
        }
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazily, because a node may still be about to end.
        drop(Command::new("umount").arg("-l").arg(&self.path).output());
    }
}
