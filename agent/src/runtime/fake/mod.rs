//! A fake container runtime, whose containers are only entries in a map.
//!
//! Tests control the fake runtime with methods such as `exit` and `set_down`. The
//! tests in `conformance` check that it behaves like Docker.

mod control;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, broadcast};
use tokio_stream::wrappers::BroadcastStream;

use super::image_name::{canonical, familiar};
use super::{
    AttachOptions, Container, ContainerSpec, Credentials, DiskUse, Event, EventKind, ExecOptions,
    Image, Limits, LogOptions, Output, Progress, Result, Runtime, RuntimeError, Session, State,
    Stats, Tar, Terminal, TerminalSize, User, Version,
};

/// The number of events that are buffered for a slow subscriber. A subscriber that misses events
/// lists the containers again.
const EVENT_CAPACITY: usize = 1024;

/// A container runtime that keeps its containers and images in memory, and starts no processes.
pub(crate) struct FakeRuntime {
    inner: Mutex<FakeRuntimeState>,
    /// The channel for container events. It is replaced whenever the runtime goes down, which
    /// closes all event streams.
    events: Mutex<broadcast::Sender<Event>>,
    cpu_limit_lifted: Notify,
}

#[derive(Default)]
struct FakeRuntimeState {
    containers: BTreeMap<String, Container>,
    specs: HashMap<String, ContainerSpec>,
    logs: HashMap<String, Vec<Output>>,
    images: BTreeMap<String, Image>,
    registry_images: BTreeMap<String, Image>,
    exec_codes: HashMap<String, i64>,
    failing_updates: Option<String>,
    refuses_security_options: bool,
    closed_shim: Option<String>,
    paused_ids: BTreeSet<String>,
    pause_time: Duration,
    stop_time: Duration,
    create_time: Duration,
    disk_use_time: Duration,
    throttled: bool,
    files: HashMap<(String, String), Vec<u8>>,
    memory_use: BTreeMap<String, u64>,
    disk_use: HashMap<String, DiskUse>,
    drivers: Vec<String>,
    devices: Vec<String>,
    calls: Vec<String>,
    failing_call: Option<&'static str>,
    anonymous_volumes: Vec<(String, PathBuf)>,
    logs_dir: Option<PathBuf>,
    down: bool,
    id_counter: u64,
}

impl Default for FakeRuntime {
    fn default() -> Self {
        Self {
            inner: Mutex::default(),
            events: Mutex::new(broadcast::Sender::new(EVENT_CAPACITY)),
            cpu_limit_lifted: Notify::new(),
        }
    }
}

impl FakeRuntime {
    /// Creates a fake runtime without containers or images.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Records a call, and locks the state. Fails if the runtime is down, or if a test has made
    /// this call fail.
    fn record_call_and_lock(
        &self,
        call: &str,
        subject: &str,
    ) -> Result<MutexGuard<'_, FakeRuntimeState>> {
        let mut inner = self.inner.lock();
        inner.calls.push(format!("{call} {subject}"));
        if inner.failing_call == Some(call) {
            return Err(RuntimeError::Refused(format!("{call} fails")));
        }
        if inner.down { Err(RuntimeError::Unavailable("stopped".into())) } else { Ok(inner) }
    }

    fn publish_event(&self, container: &Container, kind: EventKind) {
        let event = Event { id: container.id.clone(), labels: container.labels.clone(), kind };
        // Sending fails if nobody has subscribed. The event is then dropped.
        drop(self.events.lock().send(event));
    }

    /// Waits until the container is no longer throttled by its CPU limit.
    async fn wait_until_unthrottled(&self, id: &str) {
        loop {
            let lifted = self.cpu_limit_lifted.notified();
            let throttled = {
                let inner = self.inner.lock();
                let limited = |container: &Container| container.limits.cpu_quota_us.is_some();
                inner.throttled && inner.find_running(id).is_ok_and(limited)
            };
            if !throttled {
                return;
            }
            lifted.await;
        }
    }

    fn mark_as_exited(&self, id: &str, exit_code: i32, oom_killed: bool) {
        let mut inner = self.inner.lock();
        inner.paused_ids.remove(id);
        let Some(container) = inner.containers.get_mut(id) else { return };
        let State::Running { started, .. } = container.state else { return };
        container.state = State::Exited {
            exit_code,
            oom_killed,
            error: String::new(),
            started: Some(started),
            finished: Timestamp::now(),
        };
        let container = container.clone();
        drop(inner);
        self.publish_event(&container, EventKind::Died);
    }
}

impl FakeRuntimeState {
    fn find_container(&self, id: &str) -> Result<&Container> {
        self.containers
            .get(id)
            .or_else(|| self.containers.values().find(|container| container.name == id))
            .ok_or_else(|| RuntimeError::NotFound(format!("No such container: {id}")))
    }

    /// Returns Docker's error message if the container requests a device driver that does not
    /// exist.
    fn unknown_driver_error(&self, id: &str) -> Option<String> {
        let mut requests =
            self.specs.get(id)?.devices.iter().filter(|request| request.as_device_file().is_none());
        let unknown = requests.find(|request| !self.drivers.contains(&request.driver))?;
        let driver = &unknown.driver;
        Some(format!("could not select device driver \"{driver}\" with capabilities: [[gpu]]"))
    }

    fn security_option_error(&self, id: &str) -> Option<String> {
        let has_options = !self.specs.get(id)?.security_opt.is_empty();
        (has_options && self.refuses_security_options).then(|| "operation not permitted".into())
    }

    fn shim_error(&self, id: &str) -> Option<String> {
        let group = self.specs.get(id)?.labels.get(super::labels::SHIM_GROUP)?;
        (self.closed_shim.as_ref() == Some(group)).then(|| "ttrpc: closed".into())
    }

    fn find_running(&self, id: &str) -> Result<&Container> {
        let container = self.find_container(id)?;
        if container.is_running() {
            Ok(container)
        } else {
            Err(RuntimeError::Conflict(format!("Container {id} is not running")))
        }
    }
}

#[async_trait]
impl Runtime for FakeRuntime {
    async fn has_stock_seccomp(&self) -> Result<bool> {
        Ok(true)
    }

    async fn version(&self) -> Result<Version> {
        let devices = self.record_call_and_lock("version", "")?.devices.clone();
        Ok(Version {
            name: "hollow".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            kernel: "hollow".into(),
            os_image: "hollow".into(),
            root_dir: "/".into(),
            devices,
            cgroup_driver: None,
        })
    }

    async fn runc_version(&self) -> Result<String> {
        self.record_call_and_lock("version", "").map(|_| String::new())
    }

    async fn ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>> {
        Ok(self.list(labels).await?.into_iter().map(|container| container.id).collect())
    }

    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>> {
        let inner = self.record_call_and_lock("list", "")?;
        Ok(inner
            .containers
            .values()
            .filter(|container| has_all_labels(&container.labels, labels))
            .cloned()
            .collect())
    }

    async fn images_in_use(&self) -> Result<BTreeSet<String>> {
        let inner = self.record_call_and_lock("images_in_use", "")?;
        Ok(inner.containers.values().map(|container| container.image_id.clone()).collect())
    }

    async fn inspect(&self, id: &str) -> Result<Container> {
        self.record_call_and_lock("inspect", id)?.find_container(id).cloned()
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<String> {
        let delay = self.record_call_and_lock("create", &spec.name)?.create_time;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let mut inner = self.inner.lock();
        if inner.containers.values().any(|container| container.name == spec.name) {
            return Err(RuntimeError::Conflict(format!(
                "The container name \"/{}\" is already in use",
                spec.name
            )));
        }
        let image = inner.images.values().find(|image| has_name_or_id(image, &spec.image));
        let image_id = match image {
            Some(image) => image.id.clone(),
            None => return Err(RuntimeError::NotFound(format!("No such image: {}", spec.image))),
        };
        inner.id_counter += 1;
        let id = format!("{:064x}", inner.id_counter);
        let container = Container {
            id: id.clone(),
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            image: spec.image.clone(),
            image_id,
            created: Timestamp::now(),
            state: State::Created,
            limits: spec.limits.clone(),
            user: User::told(spec.user.as_deref().unwrap_or_default(), &spec.groups),
        };
        inner.containers.insert(id.clone(), container);
        inner.specs.insert(id.clone(), spec.clone());
        Ok(id)
    }

    async fn start(&self, id: &str) -> Result<()> {
        let mut inner = self.record_call_and_lock("start", id)?;
        let id = inner.find_container(id)?.id.clone();
        inner.id_counter += 1;
        let pid = i32::try_from(inner.id_counter).unwrap_or(i32::MAX);
        let failure = inner
            .unknown_driver_error(&id)
            .or_else(|| inner.security_option_error(&id))
            .or_else(|| inner.shim_error(&id));
        let Some(container) = inner.containers.get_mut(&id) else { return Ok(()) };
        if container.is_running() {
            return Ok(());
        }
        let now = Timestamp::now();
        if let Some(error) = failure {
            let state = State::Exited {
                exit_code: 127,
                oom_killed: false,
                error: error.clone(),
                started: None,
                finished: now,
            };
            container.state = state;
            return Err(RuntimeError::Refused(error));
        }
        container.state = State::Running { pid, started: now };
        let container = container.clone();
        drop(inner);
        self.publish_event(&container, EventKind::Started);
        Ok(())
    }

    async fn stop(&self, id: &str, _grace: Duration) -> Result<()> {
        let found = self.record_call_and_lock("stop", id)?.find_container(id).cloned();
        let delay = self.inner.lock().stop_time;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.wait_until_unthrottled(id).await;
        if let Ok(container) = found {
            self.mark_as_exited(&container.id, 143, false);
        }
        Ok(())
    }

    async fn kill(&self, id: &str, signal: &str) -> Result<()> {
        let found = self.record_call_and_lock("kill", id)?.find_container(id).cloned();
        if let Ok(container) = found {
            self.mark_as_exited(&container.id, if signal == "SIGKILL" { 137 } else { 143 }, false);
        }
        Ok(())
    }

    async fn kill_now(&self, container: &Container) {
        let found = self
            .record_call_and_lock("kill_now", &container.id)
            .is_ok_and(|inner| inner.find_container(&container.id).is_ok());
        if found && container.is_running() {
            self.mark_as_exited(&container.id, 137, false);
        }
    }

    async fn pausable_ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>> {
        let mut containers = self.running(labels).await?;
        containers.retain(|container| {
            let is_sandbox = container.label(super::labels::CONTAINER) == super::labels::SANDBOX;
            !is_sandbox && !self.is_paused(&container.id)
        });
        Ok(containers.into_iter().map(|container| container.id).collect())
    }

    async fn pause(&self, id: &str) -> Result<bool> {
        let delay = self.record_call_and_lock("pause", id)?.pause_time;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let mut inner = self.inner.lock();
        let is_running = inner.find_running(id).is_ok();
        Ok(is_running && inner.paused_ids.insert(id.to_owned()))
    }

    async fn unpause(&self, id: &str) -> Result<bool> {
        let was_paused = self.record_call_and_lock("unpause", id)?.paused_ids.remove(id);
        Ok(was_paused)
    }

    async fn remove(&self, id: &str) -> Result<()> {
        let found = self.record_call_and_lock("remove", id)?.find_container(id).cloned();
        let Ok(container) = found else { return Ok(()) };
        self.mark_as_exited(&container.id, 137, false);
        let mut inner = self.inner.lock();
        inner.containers.remove(&container.id);
        inner.specs.remove(&container.id);
        inner.logs.remove(&container.id);
        drop(inner);
        self.publish_event(&container, EventKind::Removed);
        Ok(())
    }

    async fn update(&self, id: &str, limits: &Limits) -> Result<()> {
        let mut inner = self.record_call_and_lock("update", id)?;
        let id = inner.find_container(id)?.id.clone();
        if let Some(error) = inner.failing_updates.clone() {
            return Err(RuntimeError::Refused(error));
        }
        if let Some(container) = inner.containers.get_mut(&id) {
            container.limits = limits.clone();
        }
        Ok(())
    }

    async fn lift_cpu_limit(&self, id: &str) -> Result<()> {
        let mut inner = self.record_call_and_lock("lift_cpu_limit", id)?;
        let id = inner.find_running(id)?.id.clone();
        if let Some(container) = inner.containers.get_mut(&id) {
            container.limits.cpu_quota_us = None;
        }
        drop(inner);
        self.cpu_limit_lifted.notify_waiters();
        Ok(())
    }

    async fn image(&self, name: &str) -> Result<Option<Image>> {
        let inner = self.record_call_and_lock("image", name)?;
        Ok(inner.images.values().find(|image| has_name_or_id(image, name)).cloned())
    }

    async fn images(&self) -> Result<Vec<Image>> {
        Ok(self.record_call_and_lock("images", "")?.images.values().cloned().collect())
    }

    async fn pull(
        &self,
        name: &str,
        _credentials: Option<&Credentials>,
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Image> {
        let mut inner = self.record_call_and_lock("pull", name)?;
        match inner.registry_images.get(name).cloned() {
            Some(image) => {
                let size = image.size.unsigned_abs();
                on_progress(Progress { came: size, all: size });
                inner.images.insert(name.into(), image.clone());
                Ok(image)
            }
            None => Err(RuntimeError::Refused(format!("manifest for {name} not found"))),
        }
    }

    async fn load_stream(&self, tar: Tar) -> Result<Vec<String>> {
        let tar: Vec<Bytes> = tar.try_collect().await?;
        let tar = tar.concat();
        let mut archive = tar::Archive::new(&tar[..]);
        let names = archive.entries().and_then(|entries| {
            for entry in entries {
                let entry = entry?;
                if entry.path()?.as_os_str() == "manifest.json" {
                    let manifest: serde_json::Value = serde_json::from_reader(entry)?;
                    let tags = manifest[0]["RepoTags"].as_array().cloned().unwrap_or_default();
                    return Ok(tags
                        .iter()
                        .filter_map(|tag| tag.as_str().map(str::to_owned))
                        .collect::<Vec<_>>());
                }
            }
            Err(std::io::Error::other("no images in it"))
        });
        drop(self.record_call_and_lock("load", "")?);
        let names = names.map_err(|error| RuntimeError::Refused(error.to_string()))?;
        names.iter().for_each(|name| self.add_image(name));
        Ok(names)
    }

    async fn save(&self, name: &str) -> Result<Tar> {
        drop(self.record_call_and_lock("save", name)?);
        if self.image(name).await?.is_none() {
            return Err(RuntimeError::NotFound(format!("No such image: {name}")));
        }
        let tar = super::sandbox_image::image_tar(name, name.as_bytes())
            .map_err(|error| RuntimeError::Refused(error.to_string()))?;
        Ok(Box::pin(futures::stream::iter([Ok(tar)])))
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let mut inner = self.record_call_and_lock("remove_image", name)?;
        let named = |image: &Image| has_name_or_id(image, name);
        let used = |image: &Image| {
            inner.containers.values().any(|container| container.image_id == image.id)
        };
        if inner.images.values().any(|image| named(image) && used(image)) {
            return Err(RuntimeError::Conflict(format!(
                "image {name} is being used by a container"
            )));
        }
        inner.images.retain(|_, image| !named(image));
        Ok(())
    }

    async fn logs(
        &self,
        id: &str,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<Output>>> {
        let inner = self.record_call_and_lock("logs", id)?;
        let id = inner.find_container(id)?.id.clone();
        let wanted = |output: &&Output| match output {
            Output::Stdout(_) => options.stdout,
            Output::Stderr(_) => options.stderr,
        };
        let mut lines: Vec<_> =
            inner.logs.get(&id).into_iter().flatten().filter(wanted).cloned().map(Ok).collect();
        if let Some(tail) = options.tail.and_then(|tail| usize::try_from(tail).ok()) {
            lines.drain(..lines.len().saturating_sub(tail));
        }
        Ok(Box::pin(futures::stream::iter(lines)))
    }

    async fn exec(&self, id: &str, options: &ExecOptions) -> Result<Session> {
        let time = self.inner.lock().create_time;
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        let mut inner = self.record_call_and_lock("exec", id)?;
        inner.find_running(id)?;
        if inner.paused_ids.contains(id) {
            return Err(RuntimeError::Conflict(format!("Container {id} is paused")));
        }
        inner.id_counter += 1;
        let program = options.command.first().cloned().unwrap_or_default();
        let code = inner.exec_codes.get(&program).copied().unwrap_or(0);
        let session = format!("exec-{}", inner.id_counter);
        let output: BoxStream<'static, _> = if program == "sleep" {
            Box::pin(futures::stream::pending())
        } else {
            inner.exec_codes.insert(session.clone(), code);
            Box::pin(futures::stream::empty())
        };
        Ok(Session { id: session, output, input: Box::pin(tokio::io::sink()) })
    }

    async fn exec_exit_code(&self, session: &str) -> Result<Option<i64>> {
        let code =
            self.record_call_and_lock("exec_exit_code", session)?.exec_codes.get(session).copied();
        code.map(Some)
            .ok_or_else(|| RuntimeError::NotFound(format!("No such exec instance: {session}")))
    }

    async fn end_exec(&self, session: &str) -> Result<()> {
        self.record_call_and_lock("end_exec", session)?
            .exec_codes
            .entry(session.to_owned())
            .or_insert(137);
        Ok(())
    }

    async fn attach(&self, id: &str, _options: &AttachOptions) -> Result<Session> {
        let id = self.record_call_and_lock("attach", id)?.find_running(id)?.id.clone();
        Ok(Session {
            id,
            output: Box::pin(futures::stream::empty()),
            input: Box::pin(tokio::io::sink()),
        })
    }

    async fn resize(&self, terminal: &Terminal, _size: TerminalSize) -> Result<()> {
        match terminal {
            Terminal::Container(id) => {
                self.record_call_and_lock("resize", id)?.find_running(id).map(drop)
            }
            Terminal::Exec(session) => self.exec_exit_code(session).await.map(drop),
        }
    }

    async fn events(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> Result<BoxStream<'static, Result<Event>>> {
        drop(self.record_call_and_lock("events", "")?);
        let wanted = labels.clone();
        let events =
            BroadcastStream::new(self.events.lock().subscribe()).filter_map(move |event| {
                let found = match event {
                    Ok(event) => has_all_labels(&event.labels, &wanted).then_some(Ok(event)),
                    Err(lagged) => Some(Err(RuntimeError::Unavailable(lagged.to_string()))),
                };
                async { found }
            });
        Ok(Box::pin(events))
    }

    fn logs_dir(&self) -> Option<PathBuf> {
        self.inner.lock().logs_dir.clone()
    }

    async fn stats(&self, id: &str) -> Result<Stats> {
        let inner = self.record_call_and_lock("stats", id)?;
        let container = inner.find_running(id)?;
        let memory_bytes = inner.memory_use.get(&container.id).copied().unwrap_or(0);
        let at = Timestamp::now();
        Ok(Stats { at, memory_bytes, processes: 1, ..Stats::default() })
    }

    async fn file(&self, id: &str, path: &str) -> Result<Option<Vec<u8>>> {
        let inner = self.record_call_and_lock("file", id)?;
        let image = inner.find_container(id)?.image_id.clone();
        let tags = inner.images.values().filter(|candidate| candidate.id == image);
        let mut tags = tags.flat_map(|candidate| candidate.tags.clone());
        Ok(tags.find_map(|tag| inner.files.get(&(tag, path.to_owned())).cloned()))
    }

    /// Returns the container's user. If the spec sets no user, a running container runs as root.
    async fn user(&self, container: &Container) -> Option<User> {
        let root = || User::told("0:0", &[]).filter(|_| container.is_running());
        container.user.clone().or_else(root)
    }

    async fn anonymous_volumes(&self, _id: &str) -> Result<Vec<(String, PathBuf)>> {
        Ok(self.inner.lock().anonymous_volumes.clone())
    }

    async fn disk_use(&self, id: &str) -> Result<DiskUse> {
        let delay = self.record_call_and_lock("disk_use", id)?.disk_use_time;
        tokio::time::sleep(delay).await;
        let inner = self.inner.lock();
        let id = &inner.find_container(id)?.id;
        Ok(inner.disk_use.get(id).copied().unwrap_or_default())
    }
}

fn has_all_labels(labels: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

fn has_name_or_id(image: &Image, name: &str) -> bool {
    let name = canonical(name);
    image.id == name || image.tags.iter().any(|tag| canonical(tag) == name)
}

/// Creates a fake image with this name. Its tag has the short form that Docker shows.
fn fake_image(name: &str) -> Image {
    Image {
        id: format!("sha256:{name}"),
        tags: vec![familiar(name)],
        size: 1_000_000,
        has_command: true,
        ..Default::default()
    }
}
