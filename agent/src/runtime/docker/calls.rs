//! Translates each method of [`Runtime`] into requests to Docker's API.
//!
//! Most methods have the same three steps. They get the client, send one request, and convert
//! Docker's response or error into the agent's own types. The trait documents what each method
//! does, so the comments here explain only what is special about Docker. Longer methods, such as
//! `pull` and `logs`, have their details in the other files of this directory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use std::{path::PathBuf, sync::Arc};

use async_trait::async_trait;
use bollard::{models::ContainerUpdateBody, query_parameters as query};
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use jiff::Timestamp;
use tracing::{debug, warn};

use super::errors::{ignore_not_found, is_empty_image_error, to_runtime_error};
use super::{CALL_TIMEOUT, Docker, TRANSFER_TIMEOUT, convert, files, list, pull, streams};
use crate::metrics::operations;
use crate::runtime::{
    AttachOptions, Container, ContainerSpec, Credentials, DiskUse, Event, ExecOptions, Image,
    Limits, LogOptions, Output, Progress, Result, Runtime, RuntimeError, Session, State, Stats,
    Tar, Terminal, TerminalSize, User, Version, inspected::ContainerCache, lost, processes, stats,
};

/// The longest time that `kill_now` waits until Docker notices that the killed container has
/// exited.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of containers that `list` inspects at the same time.
const CONCURRENT_INSPECTIONS: usize = 8;

#[async_trait]
impl Runtime for Docker {
    async fn version(&self) -> Result<Version> {
        let info = self.client().await?.info().await.map_err(to_runtime_error)?;
        Ok(Version {
            cgroup_driver: convert::cgroup_driver(&info),
            root_dir: convert::image_dir(&info),
            name: "docker".into(),
            version: info.server_version.unwrap_or_default(),
            kernel: info.kernel_version.unwrap_or_default(),
            os_image: info.operating_system.unwrap_or_default(),
            devices: convert::cdi_device_names(info.discovered_devices),
        })
    }

    async fn runc_version(&self) -> Result<String> {
        let version = self.client().await?.version().await.map_err(to_runtime_error)?;
        let mut components = version.components.into_iter().flatten();
        let runc = components.find(|component| component.name == "runc");
        Ok(runc.map(|runc| runc.version).unwrap_or_default())
    }

    fn seccomp_default(&self) -> bool {
        self.seccomp_default
    }

    async fn has_stock_seccomp(&self) -> Result<bool> {
        // Only the first call asks Docker about its seccomp profile. Later calls read the cached
        // answer from a `OnceCell`.
        let cell = self.stock_seccomp.lock().clone();
        let client = self.client().await?;
        let query_docker = || async {
            client.info().await.map(|info| convert::uses_runc_and_builtin_seccomp(&info))
        };
        cell.get_or_try_init(query_docker).await.copied().map_err(to_runtime_error)
    }

    async fn uses_selinux(&self) -> Result<bool> {
        let info = self.client().await?.info().await.map_err(to_runtime_error)?;
        Ok(info.security_options.iter().flatten().any(|option| option.contains("name=selinux")))
    }

    async fn ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>> {
        let summaries = self.list_summaries(labels).await?;
        Ok(summaries.into_iter().filter_map(|summary| summary.id).collect())
    }

    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>> {
        let started_at = Instant::now();

        // Docker's list contains no exit codes and times, so each container must be inspected too.
        let summaries = self.list_summaries(labels).await?;
        let inspections = futures::stream::iter(summaries)
            .map(|summary| self.inspect_listed_container(summary))
            .buffer_unordered(CONCURRENT_INSPECTIONS)
            .collect::<Vec<_>>()
            .await;

        // Leave out the skipped containers, which are `None`. Any error fails the whole list.
        let result: Result<Vec<_>> = inspections.into_iter().flatten().collect();
        let containers = operations::record_runtime_call("list_containers", started_at, result)?;

        // If this was a list of all of the node's containers, the cache is now complete.
        if let Some(cache) = self.cache_for_labels(labels) {
            operations::RELIST.observe_time_since(&[], started_at);
            cache.finish_listing().await;
        }
        Ok(containers)
    }

    async fn running(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>> {
        if let Some(cached) =
            self.cache_for_labels(labels).and_then(ContainerCache::running_containers)
        {
            return Ok(cached);
        }
        let containers = self.list(labels).await?;
        Ok(containers.into_iter().filter(Container::is_running).collect())
    }

    fn logs_dir(&self) -> Option<PathBuf> {
        self.container_cache.as_ref()?.logs_dir()
    }

    fn process_id(&self) -> Option<u32> {
        crate::runtime::daemon::dockerd_process(&self.socket)
    }

    async fn images_in_use(&self) -> Result<BTreeSet<String>> {
        let options = query::ListContainersOptionsBuilder::new().all(true).build();
        let client = self.client().await?;
        let summaries = client.list_containers(Some(options)).await.map_err(to_runtime_error)?;
        Ok(summaries.into_iter().filter_map(|summary| summary.image_id).collect())
    }

    async fn inspect(&self, id: &str) -> Result<Container> {
        let response = self.client().await?.inspect_container(id, None).await;
        let response = response.map_err(to_runtime_error);
        if let Err(RuntimeError::NotFound(_)) = response {
            self.forget_container(id).await;
        }
        let mut details = response?;
        let log_path = details.log_path.take().unwrap_or_default();
        let mut container = convert::container_from_inspect(details);

        // The watchlist needs Docker's own opinion of the container, even if that opinion is wrong.
        // Everybody else gets the corrected state.
        let cache = self.container_cache.as_ref().filter(|cache| cache.is_on_this_node(&container));
        if cache.is_some() {
            self.watchlist.update(&container);
        }
        self.mark_if_success_is_guessed(&mut container).await;
        lost::correct_state(&mut container);
        if let Some(cache) = cache {
            cache.cache_container_and_link_log(&container, log_path.into()).await;
        }
        Ok(container)
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<String> {
        let options = query::CreateContainerOptionsBuilder::new().name(&spec.name).build();
        let started_at = Instant::now();
        let client = self.client().await?;
        let open_files_limit = self.open_files_ulimit(spec).await;
        let body = convert::create_container_body(spec, open_files_limit);

        let result = client.create_container(Some(options), body).await;
        let created = operations::record_runtime_call("create_container", started_at, result)
            .map_err(to_runtime_error)?;
        for warning in &created.warnings {
            warn!(container = spec.name, "Docker created the container with a warning: {warning}");
        }
        Ok(created.id)
    }

    async fn start(&self, id: &str) -> Result<()> {
        let started_at = Instant::now();
        let result = self.client().await?.start_container(id, None).await.map(drop);
        operations::record_runtime_call("start_container", started_at, result)
            .map_err(to_runtime_error)
    }

    async fn stop(&self, id: &str, grace: Duration) -> Result<()> {
        // A lost container counts as stopped, although Docker needs more time to agree.
        tokio::select! {
            biased;
            () = self.wait_until_lost(id) => return Ok(()),
            () = self.wait_for_unnoticed_exit(id) => {}
        }

        // Docker responds only when the container has stopped, so extend the request's time-out.
        let client = self.client().await?.with_timeout(grace.saturating_add(CALL_TIMEOUT));

        // Docker takes the grace period in whole seconds. Round up, so that no container is killed
        // too early.
        let grace_seconds = grace.as_secs_f64().ceil().min(f64::from(i32::MAX)) as i32;
        let options = query::StopContainerOptionsBuilder::new().t(grace_seconds).build();

        let started_at = Instant::now();
        let result = ignore_not_found(client.stop_container(id, Some(options)).await.map(drop));
        operations::record_runtime_call("stop_container", started_at, result)
    }

    async fn kill(&self, id: &str, signal: &str) -> Result<()> {
        let options = query::KillContainerOptionsBuilder::new().signal(signal).build();
        let response = self.client().await?.kill_container(id, Some(options)).await;
        match ignore_not_found(response) {
            // Docker reports a conflict (status 409) if the container is not running.
            Err(RuntimeError::Conflict(_)) => Ok(()),
            result => result,
        }
    }

    async fn kill_now(&self, container: &Container) {
        let State::Running { pid, .. } = container.state else { return };

        // Kill the process directly, without a request to Docker.
        let id = container.id.clone();
        let joined =
            tokio::task::spawn_blocking(move || processes::kill_first_process_and_wait(pid, &id))
                .await;
        let result = joined.unwrap_or_else(|error| Err(error.into()));
        if let Err(error) = result {
            debug!(%error, pid, "cannot kill the container's process, so Docker will kill it");
            return;
        }

        // Wait until Docker notices the exit. Otherwise, `remove` would make Docker kill the
        // container again.
        self.wait_until_docker_sees_exit(&container.id, EXIT_TIMEOUT).await;
    }

    async fn pausable_ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>> {
        self.list_pausable(labels).await
    }

    async fn pause(&self, id: &str) -> Result<bool> {
        self.change_paused(id, true).await
    }

    async fn unpause(&self, id: &str) -> Result<bool> {
        self.resume(id).await
    }

    async fn remove(&self, id: &str) -> Result<()> {
        self.wait_for_unnoticed_exit(id).await;

        // `force` kills a running container, and `v` also removes its anonymous volumes.
        let options = query::RemoveContainerOptionsBuilder::new().force(true).v(true).build();
        let started_at = Instant::now();
        let response = self.client().await?.remove_container(id, Some(options)).await;
        let result = match ignore_not_found(response) {
            // Another request is already removing the container, which has the same effect.
            Err(RuntimeError::Conflict(message)) if message.contains("already in progress") => {
                Ok(())
            }
            result => result,
        };

        if result.is_ok() {
            self.forget_container(id).await;
        }
        operations::record_runtime_call("remove_container", started_at, result)
    }

    async fn update(&self, id: &str, limits: &Limits) -> Result<()> {
        let body = ContainerUpdateBody {
            cpu_shares: limits.cpu_shares,
            cpu_period: limits.cpu_quota_us.map(|_| convert::CPU_PERIOD_US),
            cpu_quota: limits.cpu_quota_us,
            memory: limits.memory_bytes,
            // This value limits memory and swap together, so the container gets no swap.
            memory_swap: limits.memory_bytes,
            pids_limit: limits.pids,
            ..Default::default()
        };
        self.client().await?.update_container(id, body).await.map_err(to_runtime_error)
    }

    async fn lift_cpu_limit(&self, id: &str) -> Result<()> {
        // A CPU quota of -1 removes the limit. Docker would ignore a quota of 0.
        let body = ContainerUpdateBody { cpu_quota: Some(-1), ..Default::default() };
        self.client().await?.update_container(id, body).await.map_err(to_runtime_error)
    }

    async fn image(&self, name: &str) -> Result<Option<Image>> {
        match self.client().await?.inspect_image(name, None::<query::InspectImageOptions>).await {
            Ok(details) => Ok(convert::image_from_inspect(details)),
            Err(error) if is_empty_image_error(&error) => Ok(None),
            Err(error) => match to_runtime_error(error) {
                RuntimeError::NotFound(_) => Ok(None),
                other => Err(other),
            },
        }
    }

    async fn declared_volumes(&self, image: &str) -> Result<Vec<String>> {
        let options = None::<query::InspectImageOptions>;
        let details =
            self.client().await?.inspect_image(image, options).await.map_err(to_runtime_error)?;
        Ok(details.config.and_then(|config| config.volumes).unwrap_or_default())
    }

    async fn images(&self) -> Result<Vec<Image>> {
        let client = self.client().await?;
        let options = None::<query::ListImagesOptions>;
        let summaries = client.list_images(options).await.map_err(to_runtime_error)?;
        Ok(summaries.into_iter().map(convert::image_from_summary).collect())
    }

    async fn pull(
        &self,
        name: &str,
        credentials: Option<&Credentials>,
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Image> {
        let client = self.client().await?;
        let started_at = Instant::now();
        let result = pull::pull_image(client, name, credentials, on_progress).await;
        operations::record_runtime_call("pull_image", started_at, result)?;

        // The pull does not return the image's details, so look the image up.
        self.image(name).await?.ok_or_else(|| {
            RuntimeError::NotFound(format!(
                "the image {name} was pulled, but Docker cannot find it on this node"
            ))
        })
    }

    async fn load_stream(&self, tar: Tar) -> Result<Vec<String>> {
        self.load_and_verify_images(tar).await
    }

    async fn save(&self, name: &str) -> Result<Tar> {
        let client = self.client().await?.with_timeout(TRANSFER_TIMEOUT);
        Ok(Box::pin(
            client
                .export_images(&[name], None::<query::ExportImagesOptions>)
                .map_err(to_runtime_error),
        ))
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let result =
            self.client().await?.remove_image(name, None::<query::RemoveImageOptions>, None).await;
        ignore_not_found(result.map(drop))
    }

    async fn logs(
        &self,
        id: &str,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<Output>>> {
        streams::open_log_stream(self, id, options).await
    }

    async fn exec(&self, id: &str, options: &ExecOptions) -> Result<Session> {
        streams::start_exec_session(self, id, options).await
    }

    async fn exec_exit_code(&self, session: &str) -> Result<Option<i64>> {
        let exec = self.client().await?.inspect_exec(session).await.map_err(to_runtime_error)?;
        if exec.running == Some(true) {
            return Ok(None);
        }
        Ok(exec.exit_code)
    }

    async fn process_ended(&self, terminal: &Terminal) {
        let Some(pid) = self.pid_of_terminal(terminal).await else { return };
        if let Err(error) = processes::wait_for_exit(i32::try_from(pid).unwrap_or_default()).await {
            debug!(%error, pid, "cannot wait for the process of an exec or attach session to exit");
        }
    }

    async fn exec_outlasts(&self, session: &str, limit: Duration) -> Result<bool> {
        // Wait until the process has started. There is no process id if it has already exited.
        let Some(pid) = streams::wait_for_exec_pid(&self.client().await?, session).await? else {
            return Ok(false);
        };
        tokio::time::sleep(limit).await;

        // Check with the kernel first, because Docker can notice an exit late. Docker handles the
        // exits in a container one after another, and waits up to two seconds for each output.
        if !processes::process_exists(pid) {
            return Ok(false);
        }
        let exit_code = self.exec_exit_code(session).await?;
        Ok(exit_code.is_none())
    }

    async fn end_exec(&self, session: &str) -> Result<()> {
        // Docker opens a session before it starts the process, so there may be nothing to kill yet.
        let client = self.client().await?;
        let starting = streams::wait_for_exec_pid(&client, session);
        let Ok(started) = tokio::time::timeout(CALL_TIMEOUT, starting).await else {
            return Err(RuntimeError::Unavailable(
                "Docker did not start the command in time".into(),
            ));
        };
        started?;

        let exec = client.inspect_exec(session).await.map_err(to_runtime_error)?;
        let pid = exec.pid.and_then(|pid| i32::try_from(pid).ok());

        // Docker's API cannot kill an exec session, so kill its process directly.
        if exec.running == Some(true)
            && let Some(pid) = pid
            && let Some(container) = exec.container_id
        {
            processes::kill_process_and_group(pid, &container).map_err(|error| {
                RuntimeError::Refused(format!(
                    "cannot kill process {pid} in container {container}: {error}"
                ))
            })?;
        }
        Ok(())
    }

    async fn attach(&self, id: &str, options: &AttachOptions) -> Result<Session> {
        streams::attach_until_exit(self, id, options).await
    }

    async fn resize(&self, terminal: &Terminal, size: TerminalSize) -> Result<()> {
        let client = self.client().await?;
        let width = i32::from(size.width);
        let height = i32::from(size.height);
        match terminal {
            Terminal::Exec(session) => {
                let options = query::ResizeExecOptionsBuilder::new().w(width).h(height).build();
                client.resize_exec(session, options).await.map_err(to_runtime_error)
            }
            Terminal::Container(id) => {
                let options =
                    query::ResizeContainerTTYOptionsBuilder::new().w(width).h(height).build();
                client.resize_container_tty(id, options).await.map_err(to_runtime_error)
            }
        }
    }

    async fn events(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> Result<BoxStream<'static, Result<Event>>> {
        // The agent calls this method again each time that Docker has restarted. Docker may then
        // have another version or configuration, so clear the cached API version and settings.
        *self.connection.lock() = None;
        *self.stock_seccomp.lock() = Arc::default();
        *self.has_default_open_files.lock() = None;
        let client = self.client().await?;

        // Subscribe only to the start, exit, renaming and removal of containers with these labels.
        let mut filters = list::label_filter(labels);
        filters.insert("type".into(), vec!["container".into()]);
        filters
            .insert("event".into(), ["start", "die", "rename", "destroy"].map(String::from).into());

        // The request goes to Docker only when the returned stream is first polled. Pass the
        // current time as `since`, so that Docker also delivers the events that happen before that
        // first poll.
        let now = Timestamp::now();
        let since = format!("{}.{:09}", now.as_second(), now.subsec_nanosecond());
        let options =
            query::EventsOptions { since: Some(since), until: None, filters: Some(filters) };

        let changes = client.events(Some(options)).filter_map(|message| async {
            match message {
                Ok(message) => convert::to_container_event(message).map(Ok),
                Err(error) => Some(Err(to_runtime_error(error))),
            }
        });
        Ok(Box::pin(changes))
    }

    async fn stats(&self, id: &str) -> Result<Stats> {
        self.read_cgroup(id, stats::read_usage).await
    }

    async fn details(&self, id: &str) -> Result<stats::Details> {
        self.read_cgroup(id, stats::read_monitoring_counters).await
    }

    async fn file(&self, id: &str, path: &str) -> Result<Option<Vec<u8>>> {
        files::read_container_file(self.client().await?, id, path).await
    }

    async fn user(&self, container: &Container) -> Option<User> {
        if let Some(user) = &container.user {
            return Some(user.clone());
        }
        // The container's configuration has no numeric user and group, so they depend on the image.
        // Read them from the running process.
        let State::Running { pid, .. } = container.state else { return None };
        processes::user_of_process(pid, &container.id)
    }

    async fn anonymous_volumes(&self, id: &str) -> Result<Vec<(String, PathBuf)>> {
        let client = self.client().await?;
        let details = client.inspect_container(id, None).await.map_err(to_runtime_error)?;

        let mut volumes = Vec::new();
        for mount in details.mounts.unwrap_or_default() {
            // Only Docker's volumes have a name. The mounts that Skiff adds are bind mounts.
            if mount.name.is_some()
                && let Some(path_in_container) = mount.destination
                && let Some(host_dir) = mount.source
            {
                volumes.push((path_in_container, PathBuf::from(host_dir)));
            }
        }
        Ok(volumes)
    }

    async fn disk_use(&self, id: &str) -> Result<DiskUse> {
        files::measure_disk_use(self.client().await?, id).await
    }
}

impl Docker {
    /// Returns the process id (PID) of the process that runs in `terminal`, as the host sees that
    /// PID. Returns `None` if Docker does not report it.
    async fn pid_of_terminal(&self, terminal: &Terminal) -> Option<i64> {
        let client = self.client().await.ok()?;
        match terminal {
            Terminal::Exec(session) => client.inspect_exec(session).await.ok()?.pid,
            Terminal::Container(id) => client.inspect_container(id, None).await.ok()?.state?.pid,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::json;

    use super::*;
    use crate::runtime::docker::mock_server;

    #[tokio::test]
    async fn ending_an_exec_session_waits_until_its_process_has_started() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let inspections = AtomicUsize::new(0);
        let server = mock_server::serve(listener, |uri| {
            if !uri.path().contains("/exec/") {
                return (200, json!({}));
            }
            // The process with the id 1 is never killed.
            let pid = i32::from(inspections.fetch_add(1, Ordering::Relaxed) >= 3);
            (200, json!({"Running": true, "Pid": pid, "ContainerID": "0123456789abcdef"}))
        });
        let docker = Docker::new(socket);
        tokio::select! {
            () = server => panic!("the server has stopped"),
            result = docker.end_exec("e1") => result.unwrap(),
        }
        assert!(inspections.load(Ordering::Relaxed) > 3);
    }
}
