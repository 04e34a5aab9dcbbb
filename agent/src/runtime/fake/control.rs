//! Functions for tests to control and inspect the fake runtime.

use std::time::Duration;

use tokio::sync::broadcast;

use super::super::image_name::familiar;
use super::super::{ContainerSpec, DiskUse, Output};
use super::{EVENT_CAPACITY, FakeRuntime, fake_image};

impl FakeRuntime {
    /// Adds a local image.
    pub fn add_image(&self, name: &str) {
        let image = fake_image(name);
        self.inner.lock().images.insert(name.into(), image);
    }

    /// Adds an image that `pull` finds.
    pub fn add_remote_image(&self, name: &str) {
        let image = fake_image(name);
        self.inner.lock().registry_images.insert(name.into(), image);
    }

    /// Ends a running container.
    pub fn exit(&self, id: &str, exit_code: i32) {
        self.mark_as_exited(id, exit_code, false);
    }

    /// Appends to a container's log.
    pub fn write_log(&self, id: &str, output: Output) {
        self.inner.lock().logs.entry(id.into()).or_default().push(output);
    }

    /// Sets the exit code of commands that start with `program`.
    pub fn set_exec_code(&self, program: &str, code: i64) {
        self.inner.lock().exec_codes.insert(program.into(), code);
    }

    /// Makes starts of containers with this image fail.
    pub fn fail_start(&self, image: &str, message: &str) {
        self.inner.lock().failing_starts.insert(image.into(), message.into());
    }

    /// Makes starts of containers with security options fail.
    #[cfg(test)]
    pub(crate) fn refuse_security_options(&self) {
        self.inner.lock().refuses_security_options = true;
    }

    /// Makes changes of limits fail; `None` resets this.
    pub fn fail_updates(&self, message: Option<&str>) {
        self.inner.lock().failing_updates = message.map(str::to_owned);
    }

    /// Sets a file in all containers of an image.
    pub fn set_file(&self, image: &str, path: &str, content: &str) {
        self.inner.lock().files.insert((familiar(image), path.to_owned()), content.into());
    }

    /// Sets the time that creating a container or an exec session takes.
    pub fn slow_creates(&self, time: Duration) {
        self.inner.lock().create_time = time;
    }

    /// Sets the time that containers take to stop.
    pub fn slow_stops(&self, time: Duration) {
        self.inner.lock().stop_time = time;
    }

    /// Sets the time that measuring a container's files takes.
    pub fn slow_disk_use(&self, time: Duration) {
        self.inner.lock().disk_use_time = time;
    }

    /// Keeps containers with a CPU limit from ending, like the kernel when it gives
    /// them no CPU time.
    pub fn throttle(&self) {
        self.inner.lock().throttled = true;
    }

    /// Sets the memory use of a container, in bytes.
    pub fn set_memory_use(&self, id: &str, bytes: u64) {
        self.inner.lock().memory_use.insert(id.into(), bytes);
    }

    /// Sets the disk use of a container.
    pub fn set_disk_use(&self, id: &str, used: DiskUse) {
        self.inner.lock().disk_use.insert(id.into(), used);
    }

    /// Sets the available device drivers and device names.
    pub fn serve_devices(&self, drivers: &[&str], devices: &[&str]) {
        let to_strings = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let mut inner = self.inner.lock();
        inner.drivers = to_strings(drivers);
        inner.devices = to_strings(devices);
    }

    /// Takes the runtime down, which ends all event streams, or restarts it.
    pub fn set_down(&self, down: bool) {
        self.inner.lock().down = down;
        if down {
            *self.events.lock() = broadcast::Sender::new(EVENT_CAPACITY);
        }
    }

    /// The parameters with which a container was created.
    pub fn spec(&self, id: &str) -> Option<ContainerSpec> {
        self.inner.lock().specs.get(id).cloned()
    }

    /// Calls so far that change something or concern one container, as `verb subject`.
    pub fn calls(&self) -> Vec<String> {
        self.inner.lock().calls.clone()
    }

    /// Makes the method with this name fail.
    #[cfg(test)]
    pub(crate) fn fail_call(&self, call: &'static str) {
        self.inner.lock().failing_call = Some(call);
    }

    /// Gives every container an anonymous volume in `dir`.
    #[cfg(test)]
    pub(crate) fn add_anonymous_volume(&self, dir: &std::path::Path) {
        self.inner.lock().anonymous_volumes.push(("/data".into(), dir.into()));
    }
}
