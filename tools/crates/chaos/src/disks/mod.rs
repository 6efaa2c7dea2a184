//! Disks whose power can be cut: the state of every process is on an ext4 image of its own.
//!
//! Data that a process has written and not synced is in the file system's cache, and survives the
//! process. The image's file holds what has reached the disk. A cut stops the file system at one
//! instant (`cut.c`; xfstests does the same), drops its cache by unmounting it, and mounts the
//! image again, which replays the journal:
//!
//! ```text
//!   write -> cache -- sync, or the kernel in its own time --> image
//!              |                                                |
//!              x  gone with the cut                             what the next process finds
//! ```
//!
//! Nothing is copied, so a cut takes some hundredths of a second, and the remaining data is from
//! one instant. Mounts belong to the namespace that `topology` made, and every loop device belongs
//! to its mount. So the kernel removes them however a run ends.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_config::ClusterConfig;
use tandem_local::wait;

/// The size of an image; only written data takes space.
const IMAGE_BYTES: u64 = 2 << 30;

/// How long a file system may be busy after its last process has ended.
const BUSY: Duration = Duration::from_secs(10);

/// What a machine needs for these disks.
pub const REMEDY: &str = "run as root, with loop devices (modprobe loop) and mkfs.ext4 \
    (apt install e2fsprogs)";

/// How fast the disks of a process sync.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Syncs {
    /// At the machine's own speed.
    Real,
    /// Each sync begins up to this many milliseconds late, so that most kills hit between a write
    /// and its sync.
    Late(u32),
    /// Syncs report success and do nothing.
    Never,
}

impl Syncs {
    fn word(self) -> String {
        match self {
            Syncs::Real => "0".to_owned(),
            Syncs::Late(ms) => ms.to_string(),
            Syncs::Never => "never".to_owned(),
        }
    }
}

/// The disks of a cluster; dropped, they are unmounted.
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
    /// Makes a disk for every process of a new cluster; the image files go to `folder`.
    ///
    /// # Errors
    /// The machine does not allow it; `REMEDY` says what it needs.
    pub fn make(config: &ClusterConfig, folder: &Path) -> Result<Disks> {
        std::fs::create_dir_all(folder).with_context(|| format!("in {}", folder.display()))?;
        let cut = compile(folder, "cut", include_str!("cut.c"), &[])?;
        let sync = compile(folder, "sync.so", include_str!("sync.c"), &["-shared", "-fPIC"])?;
        let servers = config.servers().iter().map(|it| it.state.clone());
        let states = std::iter::once(config.meta().state.clone()).chain(servers);
        let mut disks = Disks { images: Vec::new(), cut, sync };
        for state in states {
            let name = state.file_name().context("a state directory has a name")?;
            let file = folder.join(name).with_extension("img");
            let image = Image { file, state };
            image.make()?;
            disks.images.push(image);
        }
        Ok(disks)
    }

    /// Cuts the power of all disks and restores it. Their processes must have ended.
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

    /// The environment that makes a process sync as `syncs` says. Libraries that this run preloads
    /// itself come first, and take precedence.
    pub fn environment(&self, syncs: Syncs) -> Vec<(String, OsString)> {
        let mut preload = std::env::var_os("LD_PRELOAD").unwrap_or_default();
        if !preload.is_empty() {
            preload.push(":");
        }
        preload.push(&self.sync);
        vec![("LD_PRELOAD".to_owned(), preload), ("CHAOS_SYNC".to_owned(), syncs.word().into())]
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for image in &self.images {
            if let Err(error) = image.unmount() {
                eprintln!("the kernel unmounts it when this run has ended: {error:#}");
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
        wait::until("an idle disk", BUSY, || {
            run(Command::new("umount").arg(&self.state)).map_err(|error| format!("{error:#}"))
        })
    }
}

/// Unmounts what an interrupted run left mounted below `folder`. The run's processes have ended, or
/// end with this one.
///
/// # Errors
/// A file system stays mounted; the kernel unmounts it when this process ends.
pub fn release(folder: &Path) -> Result<()> {
    let Ok(folder) = folder.canonicalize() else { return Ok(()) };
    let mounts = std::fs::read_to_string("/proc/self/mounts").context("reading the mounts")?;
    let places = mounts.lines().filter_map(|it| it.split(' ').nth(1)).map(Path::new);
    let mut ours = places.filter(|it| it.starts_with(&folder));
    ours.try_for_each(|it| run(Command::new("umount").arg("--lazy").arg(it)))
}

/// Builds a small program for this machine.
fn compile(folder: &Path, name: &str, source: &str, options: &[&str]) -> Result<PathBuf> {
    let (text, built) = (folder.join(name).with_extension("c"), folder.join(name));
    std::fs::write(&text, source).with_context(|| format!("writing {}", text.display()))?;
    run(Command::new("cc").args(["-O1", "-o"]).arg(&built).args(options).arg(&text))?;
    Ok(built)
}

fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let ended = command.output().with_context(|| format!("{program} cannot be run"))?;
    let said = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success(), "{program}: {}", said.lines().next().unwrap_or("it failed"));
    Ok(())
}
