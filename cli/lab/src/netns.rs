//! Creates, enters and removes named network namespaces, in the same way as `ip netns`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

/// iproute2 keeps a file for each named network namespace in this directory.
const NETNS_DIR: &str = "/run/netns";

/// Returns the path of the file that represents the network namespace `name`.
pub fn path(name: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(name)
}

/// Creates a network namespace unless it already exists. The loopback interface of a new namespace
/// is down.
pub fn ensure(name: &str) -> io::Result<()> {
    let _locked = lock_netns_dir()?;
    let path = path(name);
    if is_namespace(&path) {
        return Ok(());
    }
    ensure_shared_dir()?;
    File::create(&path)?;
    // `unshare` moves the calling thread into the new namespace, so use a separate thread.
    let target = path.clone();
    let created = run_on_new_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let none = None::<&str>;
        mount(Some("/proc/thread-self/ns/net"), &target, none, MsFlags::MS_BIND, none)?;
        Ok(())
    });
    if created.is_err() {
        fs::remove_file(&path)?;
    }
    created
}

/// Deletes a namespace and all interfaces in it, if it exists.
pub fn remove(name: &str) -> io::Result<()> {
    let _locked = lock_netns_dir()?;
    let path = path(name);
    if !path.exists() {
        return Ok(());
    }
    match umount2(&path, MntFlags::MNT_DETACH) {
        // `EINVAL` means that the file is not a mount point. A crash during the creation of the
        // namespace leaves such a file behind.
        Ok(()) | Err(nix::errno::Errno::EINVAL) => fs::remove_file(&path)?,
        Err(error) => return Err(error.into()),
    }
    // `/run/netns` became a mount point when the first named network namespace was created. If no
    // namespace is left in this directory, unmount and remove the directory.
    if fs::read_dir(NETNS_DIR)?.next().is_none() {
        while umount2(NETNS_DIR, MntFlags::MNT_DETACH).is_ok() {}
        fs::remove_dir(NETNS_DIR)?;
    }
    Ok(())
}

/// Moves the calling thread into a namespace permanently.
pub fn enter(name: &str) -> io::Result<()> {
    let file = File::open(path(name))?;
    setns(file, CloneFlags::CLONE_NEWNET).map_err(io::Error::from)
}

/// Runs `work` in a network namespace, on a separate thread with its own Tokio runtime.
pub fn run_in<T, F, Fut>(name: &str, work: F) -> io::Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = io::Result<T>>,
{
    let name = name.to_owned();
    run_on_new_thread(move || {
        enter(&name)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(work())
    })
}

/// Runs `create` in the network namespace whose open file is `namespace`. A socket that `create`
/// returns stays in that namespace.
pub fn socket_in<T: Send + 'static>(
    namespace: File,
    create: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    run_on_new_thread(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        create()
    })
}

/// Takes the lock that keeps one lab from unmounting `/run/netns` while another lab adds a
/// namespace there. The lock is on the parent directory `/run`, because `/run` is never removed.
fn lock_netns_dir() -> io::Result<File> {
    let parent = File::open("/run")?;
    parent.lock()?;
    Ok(parent)
}

fn run_on_new_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let thread = std::thread::Builder::new().name("netns".into()).spawn(work)?;
    thread.join().unwrap_or_else(|_| Err(io::Error::other("cannot finish an operation in a network namespace: the thread in the namespace panicked")))
}

/// Whether a file represents a namespace, which means that the kernel's nsfs is mounted on it. A
/// file that a crash has left behind is only a regular file.
fn is_namespace(path: &Path) -> bool {
    nix::sys::statfs::statfs(path)
        .is_ok_and(|stat| stat.filesystem_type() == nix::sys::statfs::NSFS_MAGIC)
}

/// Makes `/run/netns` a shared mount, as iproute2 does. The network namespaces in it are then
/// visible in other mount namespaces, and can be deleted there.
fn ensure_shared_dir() -> io::Result<()> {
    fs::create_dir_all(NETNS_DIR)?;
    let none = None::<&str>;
    let share = || mount(none, NETNS_DIR, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none);
    if share().is_err() {
        mount(Some(NETNS_DIR), NETNS_DIR, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
        share()?;
    }
    Ok(())
}
