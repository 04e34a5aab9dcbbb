//! Functions for tests to control and inspect the fake runtime.

use std::time::Duration;

use tokio::sync::broadcast;

use super::super::image_name::familiar;
use super::super::{ContainerSpec, DiskUse, Output};
use super::{EVENT_CAPACITY, FakeRuntime, fake_image};

impl FakeRuntime {
    /// Adds an image to the runtime, as if it were already on this machine.
    pub(crate) fn add_image(&self, name: &str) {
        let image = fake_image(name);
        self.inner.lock().images.insert(name.into(), image);
    }

    /// Adds an image to the fake registry, so that `pull` can find it.
    pub(crate) fn add_remote_image(&self, name: &str) {
        let image = fake_image(name);
        self.inner.lock().registry_images.insert(name.into(), image);
    }

    /// Makes a running container exit with `exit_code`.
    pub(crate) fn exit(&self, id: &str, exit_code: i32) {
        self.mark_as_exited(id, exit_code, false);
    }

    /// Appends `output` to a container's log.
    pub(crate) fn write_log(&self, id: &str, output: Output) {
        self.inner.lock().logs.entry(id.into()).or_default().push(output);
    }

    /// Sets the exit code of every exec command whose first word is `program`.
    pub(crate) fn set_exec_code(&self, program: &str, code: i64) {
        self.inner.lock().exec_codes.insert(program.into(), code);
    }

    /// Makes every start of a container that has security options fail.
    pub(crate) fn refuse_security_options(&self) {
        self.inner.lock().refuses_security_options = true;
    }

    /// Makes every start of a container fail if the container joins the shim of `group`.
    pub(crate) fn close_shim(&self, group: &str) {
        self.inner.lock().closed_shim = Some(group.into());
    }

    /// Makes every change of a container's limits fail with `message`. With `None`, changes succeed
    /// again.
    pub(crate) fn fail_updates(&self, message: Option<&str>) {
        self.inner.lock().failing_updates = message.map(str::to_owned);
    }

    /// Makes the file `path` exist with this content in every container of `image`.
    pub(crate) fn set_file(&self, image: &str, path: &str, content: &str) {
        self.inner.lock().files.insert((familiar(image), path.to_owned()), content.into());
    }

    /// Sets how long it takes to create a container or an exec session.
    pub(crate) fn slow_creates(&self, time: Duration) {
        self.inner.lock().create_time = time;
    }

    /// Sets how long it takes to pause a container.
    pub(crate) fn slow_pauses(&self, time: Duration) {
        self.inner.lock().pause_time = time;
    }

    /// Whether the container `id` is paused.
    pub(crate) fn is_paused(&self, id: &str) -> bool {
        self.inner.lock().paused_ids.contains(id)
    }

    /// Sets how long it takes to stop a container.
    pub(crate) fn slow_stops(&self, time: Duration) {
        self.inner.lock().stop_time = time;
    }

    /// Sets how long it takes to measure a container's disk use.
    pub(crate) fn slow_disk_use(&self, time: Duration) {
        self.inner.lock().disk_use_time = time;
    }

    /// Prevents containers that have a CPU limit from stopping until the limit is removed. This
    /// simulates a kernel that gives them no CPU time.
    pub(crate) fn throttle(&self) {
        self.inner.lock().throttled = true;
    }

    /// Sets the memory use of a container, in bytes.
    pub(crate) fn set_memory_use(&self, id: &str, bytes: u64) {
        self.inner.lock().memory_use.insert(id.into(), bytes);
    }

    /// Sets the disk use of a container.
    pub(crate) fn set_disk_use(&self, id: &str, used: DiskUse) {
        self.inner.lock().disk_use.insert(id.into(), used);
    }

    /// Sets the available device drivers and device names.
    pub(crate) fn serve_devices(&self, drivers: &[&str], devices: &[&str]) {
        let to_strings = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let mut inner = self.inner.lock();
        inner.drivers = to_strings(drivers);
        inner.devices = to_strings(devices);
    }

    /// Simulates a stop of the runtime if `down` is true, and a restart otherwise. A stop closes
    /// all event streams.
    pub(crate) fn set_down(&self, down: bool) {
        self.inner.lock().down = down;
        if down {
            *self.events.lock() = broadcast::Sender::new(EVENT_CAPACITY);
        }
    }

    /// Returns the spec with which the container `id` was created.
    pub(crate) fn spec(&self, id: &str) -> Option<ContainerSpec> {
        self.inner.lock().specs.get(id).cloned()
    }

    /// Returns the calls that the runtime has recorded so far, each as `VERB SUBJECT`, such as
    /// `pull a:1`.
    pub(crate) fn calls(&self) -> Vec<String> {
        self.inner.lock().calls.clone()
    }

    /// Makes every call of the `Runtime` method named `call` fail.
    pub(crate) fn fail_call(&self, call: &'static str) {
        self.inner.lock().failing_call = Some(call);
    }

    /// Sets the directory that the runtime reports as the place of its log files.
    pub(crate) fn set_logs_dir(&self, dir: &std::path::Path) {
        self.inner.lock().logs_dir = Some(dir.into());
    }

    /// Gives every container an anonymous volume in `dir`.
    pub(crate) fn add_anonymous_volume(&self, dir: &std::path::Path) {
        self.inner.lock().anonymous_volumes.push(("/data".into(), dir.into()));
    }
}
