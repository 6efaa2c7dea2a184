//! Simulated power loss: every process keeps its state on its own ext4 image.
//!
//! Unsynced data is in the page cache, and survives the process. The image file holds the data that
//! has reached the disk. A power cut shuts the file system down at one instant (`cut.c`, as
//! xfstests does), drops its cache by unmounting it, and mounts the image again, which replays the
//! journal:
//!
//! ```text
//!   write -> page cache -- fsync, or kernel writeback --> image
//!              |                                           |
//!              x  lost in the power cut                    read by the next process
//! ```
//!
//! Nothing is copied, so a power cut takes tens of milliseconds and is crash-consistent. Mounts
//! belong to the namespace that `topology` created, and every loop device belongs to its mount, so
//! the kernel cleans up however a run exits.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_config::ClusterConfig;
use tandem_local::wait;

use crate::cluster::ChaosCluster;

/// The size of an image, which is a sparse file.
const IMAGE_BYTES: u64 = 2 << 30;

/// How long a file system may stay busy after its last process has exited.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// The prerequisites of disk images.
pub const REMEDY: &str = "run as root, with loop devices (modprobe loop) and mkfs.ext4 \
    (apt install e2fsprogs)";

/// The behaviour of `fsync` in the cluster's processes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SyncMode {
    /// Unmodified.
    Real,
    /// Each sync begins up to this many milliseconds late, so that most kills hit between a write
    /// and its sync.
    Late(u32),
    /// Syncs report success and do nothing.
    Never,
}

impl SyncMode {
    /// Applies to the processes that are started later, if they preload `Disks::sync_library`.
    pub fn set_for(self, cluster: &ChaosCluster) {
        let value = match self {
            SyncMode::Real => "0".to_owned(),
            SyncMode::Late(ms) => ms.to_string(),
            SyncMode::Never => "never".to_owned(),
        };
        cluster.set_variable("CHAOS_SYNC", value);
    }
}

/// The disk images of a cluster, unmounted on drop.
#[derive(Debug)]
pub struct Disks {
    images: Vec<Image>,
    cut: PathBuf,
    sync: PathBuf,
}

#[derive(Debug)]
struct Image {
    file: PathBuf,
    /// The mount point: the state directory of a process.
    state: PathBuf,
}

impl Disks {
    /// Creates an image in `directory` for every process of a new cluster.
    ///
    /// # Errors
    /// The machine lacks a prerequisite; see `REMEDY`.
    pub fn make(config: &ClusterConfig, directory: &Path) -> Result<Disks> {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("in {}", directory.display()))?;
        let cut = compile(directory, "cut", include_str!("cut.c"), &[])?;
        let sync = compile(directory, "sync.so", include_str!("sync.c"), &["-shared", "-fPIC"])?;
        let servers = config.servers().iter().map(|it| it.state.clone());
        let standbys = config.standbys().iter().map(|it| it.config.state.clone());
        let states = std::iter::once(config.meta().state.clone()).chain(standbys).chain(servers);
        let mut disks = Disks { images: Vec::new(), cut, sync };
        for state in states {
            let name = state.file_name().context("a state directory has a name")?;
            let file = directory.join(name).with_extension("img");
            let image = Image { file, state };
            image.make()?;
            disks.images.push(image);
        }
        Ok(disks)
    }

    /// Cuts the power of all disks and restores it. Their processes must have exited.
    ///
    /// # Errors
    /// An image cannot be mounted again.
    pub fn cut_power(&self) -> Result<()> {
        for image in &self.images {
            run(Command::new(&self.cut).arg(&image.state))?;
        }
        std::thread::scope(|scope| {
            let images = self.images.iter();
            let again: Vec<_> = images
                .map(|image| scope.spawn(|| image.unmount().and_then(|()| image.mount())))
                .collect();
            again.into_iter().try_for_each(|it| {
                it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        })
    }

    /// The library that makes a process sync according to a `SyncMode`.
    pub fn sync_library(&self) -> &Path {
        &self.sync
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for image in &self.images {
            if let Err(error) = image.unmount() {
                eprintln!("the kernel unmounts it when this run exits: {error:#}");
            }
        }
    }
}

impl Image {
    fn make(&self) -> Result<()> {
        let write = || std::fs::File::create(&self.file)?.set_len(IMAGE_BYTES);
        write().with_context(|| format!("making {}", self.file.display()))?;
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-E", "nodiscard"]).arg(&self.file))?;
        std::fs::create_dir_all(&self.state)
            .with_context(|| format!("making {}", self.state.display()))?;
        self.mount()?;
        // A state directory has to be empty at first.
        std::fs::remove_dir(self.state.join("lost+found")).context("emptying a new disk")
    }

    fn mount(&self) -> Result<()> {
        let options = "loop,noinit_itable";
        run(Command::new("mount").args(["-o", options]).arg(&self.file).arg(&self.state))
    }

    fn unmount(&self) -> Result<()> {
        wait::until("an idle disk", UNMOUNT_TIMEOUT, || {
            run(Command::new("umount").arg(&self.state)).map_err(|error| format!("{error:#}"))
        })
    }
}

/// Unmounts everything that an interrupted run left mounted below `directory`. The run's processes
/// have exited, or exit with this process.
///
/// # Errors
/// A file system stays mounted; the kernel unmounts it when this process exits.
pub fn release(directory: &Path) -> Result<()> {
    let Ok(directory) = directory.canonicalize() else { return Ok(()) };
    let mounts = std::fs::read_to_string("/proc/self/mounts").context("reading the mounts")?;
    let mount_points = mounts.lines().filter_map(|it| it.split(' ').nth(1)).map(Path::new);
    let mut ours = mount_points.filter(|it| it.starts_with(&directory));
    ours.try_for_each(|it| run(Command::new("umount").arg("--lazy").arg(it)))
}

/// Compiles a C helper.
///
/// # Errors
/// The directory cannot be written, or there is no C compiler.
pub fn compile(directory: &Path, name: &str, source: &str, options: &[&str]) -> Result<PathBuf> {
    let (text, built) = (directory.join(name).with_extension("c"), directory.join(name));
    std::fs::write(&text, source).with_context(|| format!("writing {}", text.display()))?;
    run(Command::new("cc").args(["-O1", "-o"]).arg(&built).args(options).arg(&text))?;
    Ok(built)
}

fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("{program} cannot be run"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", stderr.lines().next().unwrap_or("it failed"));
    Ok(())
}
