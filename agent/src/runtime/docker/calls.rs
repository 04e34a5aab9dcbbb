//! The calls of [`Runtime`], each as a request to Docker. Longer ones are in the files beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use std::{path::PathBuf, pin::pin, sync::Arc};

use async_trait::async_trait;
use bollard::{models::ContainerUpdateBody, query_parameters as query};
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use jiff::Timestamp;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::errors::{from_docker, gone_is_fine, is_empty_image};
use super::{
    CALL_TIMEOUT, Docker, TRANSFER_TIMEOUT, convert, files, list, open_files, pull, streams,
};
use crate::blocking;
use crate::metrics::operations;
use crate::runtime::{
    AttachOptions, Container, ContainerSpec, Credentials, DiskUse, Event, ExecOptions, Image,
    Limits, LogOptions, Output, Progress, Result, Runtime, RuntimeError, Session, State, Stats,
    Tar, Terminal, TerminalSize, User, Version, inspected::Inspected, processes, stats,
};

/// Longest wait for Docker to report the end of a container before the next one is
/// removed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

#[async_trait]
impl Runtime for Docker {
    async fn version(&self) -> Result<Version> {
        let info = self.client().await?.info().await.map_err(from_docker)?;
        Ok(Version {
            cgroup_driver: convert::cgroup_driver(&info),
            root_dir: convert::image_dir(&info),
            name: "docker".into(),
            version: info.server_version.unwrap_or_default(),
            kernel: info.kernel_version.unwrap_or_default(),
            os_image: info.operating_system.unwrap_or_default(),
            devices: convert::device_names(info.discovered_devices),
        })
    }

    async fn runc_version(&self) -> Result<String> {
        let version = self.client().await?.version().await.map_err(from_docker)?;
        let mut parts = version.components.into_iter().flatten();
        Ok(parts.find(|part| part.name == "runc").map(|part| part.version).unwrap_or_default())
    }

    fn seccomp_default(&self) -> bool {
        self.seccomp_default
    }

    async fn has_stock_seccomp(&self) -> Result<bool> {
        let known = self.stock_seccomp.lock().clone();
        let client = self.client().await?;
        let ask = || async { client.info().await.map(|info| convert::has_stock_seccomp(&info)) };
        known.get_or_try_init(ask).await.copied().map_err(from_docker)
    }

    async fn uses_selinux(&self) -> Result<bool> {
        let info = self.client().await?.info().await.map_err(from_docker)?;
        Ok(info.security_options.iter().flatten().any(|option| option.contains("name=selinux")))
    }

    async fn ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>> {
        let found = self.summaries(labels).await?;
        Ok(found.into_iter().filter_map(|summary| summary.id).collect())
    }

    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>> {
        let began = Instant::now();
        // Docker's list lacks exit codes and times; only inspect has them.
        let inspected = futures::stream::iter(self.summaries(labels).await?)
            .map(|summary| self.inspect_listed(summary))
            .buffer_unordered(8)
            .collect::<Vec<_>>()
            .await;
        let found: Result<Vec<_>> = inspected.into_iter().flatten().collect();
        let found = operations::runtime("list_containers", began, found)?;
        if let Some(inspected) = self.inspected_with(labels) {
            operations::RELIST.observe(&[], began);
            inspected.listed().await;
        }
        Ok(found)
    }

    async fn running(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>> {
        match self.inspected_with(labels).and_then(Inspected::running) {
            Some(known) => Ok(known),
            None => {
                Ok(self.list(labels).await?.into_iter().filter(Container::is_running).collect())
            }
        }
    }

    fn logs_dir(&self) -> Option<PathBuf> {
        self.inspected.as_ref()?.logs_dir()
    }

    async fn images_in_use(&self) -> Result<BTreeSet<String>> {
        let all = query::ListContainersOptionsBuilder::new().all(true).build();
        let found = self.client().await?.list_containers(Some(all)).await.map_err(from_docker)?;
        Ok(found.into_iter().filter_map(|summary| summary.image_id).collect())
    }

    async fn inspect(&self, id: &str) -> Result<Container> {
        let found = self.client().await?.inspect_container(id, None).await;
        let log = found.as_ref().ok().and_then(|found| found.log_path.clone()).unwrap_or_default();
        let found = found.map(convert::container).map_err(from_docker);
        match (&self.inspected, &found) {
            (Some(inspected), Ok(found)) => inspected.note(found, log.into()).await,
            (Some(inspected), Err(RuntimeError::NotFound(_))) => inspected.forget(id).await,
            _ => {}
        }
        found
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<String> {
        let options = query::CreateContainerOptionsBuilder::new().name(&spec.name).build();
        let began = Instant::now();
        let client = self.client().await?;
        let body = convert::create_body(spec, open_files::limit(&client, &self.socket, spec).await);
        let created = client.create_container(Some(options), body).await;
        let created =
            operations::runtime("create_container", began, created).map_err(from_docker)?;
        for warning in &created.warnings {
            warn!(container = spec.name, "Docker warns: {warning}");
        }
        Ok(created.id)
    }

    async fn start(&self, id: &str) -> Result<()> {
        let began = Instant::now();
        let started = self.client().await?.start_container(id, None).await;
        operations::runtime("start_container", began, started).map_err(from_docker)
    }

    async fn stop(&self, id: &str, grace: Duration) -> Result<()> {
        let client = self.client().await?.with_timeout(grace.saturating_add(CALL_TIMEOUT));
        // Docker counts whole seconds; round up, so that no container is killed early.
        let seconds = grace.as_secs_f64().ceil().min(f64::from(i32::MAX)) as i32;
        let options = query::StopContainerOptionsBuilder::new().t(seconds).build();
        let began = Instant::now();
        let stopped = gone_is_fine(client.stop_container(id, Some(options)).await);
        operations::runtime("stop_container", began, stopped)
    }

    async fn kill(&self, id: &str, signal: &str) -> Result<()> {
        let options = query::KillContainerOptionsBuilder::new().signal(signal).build();
        let killed = self.client().await?.kill_container(id, Some(options)).await;
        // 409 means that it is not running.
        match gone_is_fine(killed) {
            Err(RuntimeError::Conflict(_)) => Ok(()),
            other => other,
        }
    }

    async fn kill_now(&self, container: &Container) {
        let State::Running { pid, .. } = container.state else { return };
        let id = container.id.clone();
        let killed = blocking::spawn(move || processes::kill_first(pid, &id)).await;
        if let Err(error) = killed.unwrap_or_else(|error| Err(error.into())) {
            debug!(%error, pid, "cannot kill the process, leaving it to Docker");
            return;
        }
        // Docker would kill a container whose end it has not noticed.
        let Ok(client) = self.client().await else { return };
        let mut ends = pin!(client.wait_container(&container.id, None));
        if timeout(EXIT_TIMEOUT, ends.next()).await.is_err() {
            debug!(pid, "Docker has not noticed the container's end");
        }
    }

    async fn remove(&self, id: &str) -> Result<()> {
        let options = query::RemoveContainerOptionsBuilder::new().force(true).v(true).build();
        let began = Instant::now();
        let removed =
            match gone_is_fine(self.client().await?.remove_container(id, Some(options)).await) {
                // Another removal is in progress; the result is the same.
                Err(RuntimeError::Conflict(message)) if message.contains("already in progress") => {
                    Ok(())
                }
                other => other,
            };
        if let (Some(inspected), Ok(())) = (&self.inspected, &removed) {
            inspected.forget(id).await;
        }
        operations::runtime("remove_container", began, removed)
    }

    async fn update(&self, id: &str, limits: &Limits) -> Result<()> {
        let body = ContainerUpdateBody {
            cpu_shares: limits.cpu_shares,
            cpu_period: limits.cpu_quota_us.map(|_| convert::CPU_PERIOD_US),
            cpu_quota: limits.cpu_quota_us,
            memory: limits.memory_bytes,
            memory_swap: limits.memory_bytes,
            pids_limit: limits.pids,
            ..Default::default()
        };
        self.client().await?.update_container(id, body).await.map_err(from_docker)
    }

    async fn lift_cpu_limit(&self, id: &str) -> Result<()> {
        // Docker ignores 0; -1 removes the limit.
        let body = ContainerUpdateBody { cpu_quota: Some(-1), ..Default::default() };
        self.client().await?.update_container(id, body).await.map_err(from_docker)
    }

    async fn image(&self, name: &str) -> Result<Option<Image>> {
        match self.client().await?.inspect_image(name).await {
            Ok(found) => Ok(convert::image(found)),
            Err(error) if is_empty_image(&error) => Ok(None),
            Err(error) => match from_docker(error) {
                RuntimeError::NotFound(_) => Ok(None),
                other => Err(other),
            },
        }
    }

    async fn declared_volumes(&self, image: &str) -> Result<Vec<String>> {
        let found = self.client().await?.inspect_image(image).await.map_err(from_docker)?;
        Ok(found.config.and_then(|config| config.volumes).unwrap_or_default())
    }

    async fn images(&self) -> Result<Vec<Image>> {
        let found = self
            .client()
            .await?
            .list_images(None::<query::ListImagesOptions>)
            .await
            .map_err(from_docker)?;
        Ok(found.into_iter().map(convert::image_summary).collect())
    }

    async fn pull(
        &self,
        name: &str,
        credentials: Option<&Credentials>,
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Image> {
        let (client, api) = self.negotiated().await?;
        let began = Instant::now();
        let pulled = pull::pull(client, api, name, credentials, on_progress).await;
        operations::runtime("pull_image", began, pulled)?;
        self.image(name).await?.ok_or_else(|| {
            RuntimeError::NotFound(format!("{name} was pulled but is not among the images"))
        })
    }

    async fn load_stream(&self, tar: Tar) -> Result<Vec<String>> {
        self.load_complete(tar).await
    }

    async fn save(&self, name: &str) -> Result<Tar> {
        let client = self.client().await?.with_timeout(TRANSFER_TIMEOUT);
        Ok(Box::pin(client.export_images(&[name]).map_err(from_docker)))
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let removed =
            self.client().await?.remove_image(name, None::<query::RemoveImageOptions>, None).await;
        gone_is_fine(removed.map(drop))
    }

    async fn logs(
        &self,
        id: &str,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<Output>>> {
        streams::logs(self, id, options).await
    }

    async fn exec(&self, id: &str, options: &ExecOptions) -> Result<Session> {
        streams::exec(self, id, options).await
    }

    async fn exec_exit_code(&self, session: &str) -> Result<Option<i64>> {
        let found = self.client().await?.inspect_exec(session).await.map_err(from_docker)?;
        Ok(if found.running.unwrap_or(false) { None } else { found.exit_code })
    }

    async fn process_ended(&self, of: &Terminal) {
        let pid = async {
            let client = self.client().await.ok()?;
            match of {
                Terminal::Exec(session) => client.inspect_exec(session).await.ok()?.pid,
                Terminal::Container(id) => {
                    client.inspect_container(id, None).await.ok()?.state?.pid
                }
            }
        };
        if let Some(pid) = pid.await
            && let Err(error) = processes::ended(i32::try_from(pid).unwrap_or_default()).await
        {
            debug!(%error, pid, "cannot wait for the end of a process");
        }
    }

    async fn exec_outlasts(&self, session: &str, limit: Duration) -> Result<bool> {
        let Some(pid) = streams::exec_pid(&self.client().await?, session).await? else {
            return Ok(false);
        };
        tokio::time::sleep(limit).await;
        // The kernel is asked first. Docker handles a container's exits in turn, and waits up to
        // two seconds for the output of each.
        Ok(processes::exists(pid) && self.exec_exit_code(session).await?.is_none())
    }

    async fn end_exec(&self, session: &str) -> Result<()> {
        let found = self.client().await?.inspect_exec(session).await.map_err(from_docker)?;
        let pid = found.pid.and_then(|pid| i32::try_from(pid).ok());
        if let (Some(true), Some(pid), Some(container)) = (found.running, pid, found.container_id) {
            processes::kill(pid, &container).map_err(|error| {
                RuntimeError::Refused(format!("cannot end process {pid} of {container}: {error}"))
            })?;
        }
        Ok(())
    }

    async fn attach(&self, id: &str, options: &AttachOptions) -> Result<Session> {
        streams::attach(self, id, options).await
    }

    async fn resize(&self, terminal: &Terminal, size: TerminalSize) -> Result<()> {
        let client = self.client().await?;
        let width = i32::from(size.width);
        let height = i32::from(size.height);
        match terminal {
            Terminal::Exec(session) => {
                let options = query::ResizeExecOptionsBuilder::new().w(width).h(height).build();
                client.resize_exec(session, options).await.map_err(from_docker)
            }
            Terminal::Container(id) => {
                let options =
                    query::ResizeContainerTTYOptionsBuilder::new().w(width).h(height).build();
                client.resize_container_tty(id, options).await.map_err(from_docker)
            }
        }
    }

    async fn events(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> Result<BoxStream<'static, Result<Event>>> {
        *self.negotiated.lock() = None;
        *self.stock_seccomp.lock() = Arc::default();
        let client = self.client().await?;
        let mut filters = list::label_filter(labels);
        filters.insert("type".into(), vec!["container".into()]);
        filters.insert("event".into(), vec!["start".into(), "die".into(), "destroy".into()]);
        // The request is sent when the stream is first polled; Docker then includes
        // events since now.
        let now = Timestamp::now();
        let since = format!("{}.{:09}", now.as_second(), now.subsec_nanosecond());
        let options =
            query::EventsOptions { since: Some(since), until: None, filters: Some(filters) };
        Ok(Box::pin(client.events(Some(options)).filter_map(|message| async {
            match message {
                Ok(message) => convert::event(message).map(Ok),
                Err(error) => Some(Err(from_docker(error))),
            }
        })))
    }

    async fn stats(&self, id: &str) -> Result<Stats> {
        self.read_cgroup(id, stats::read).await
    }

    async fn details(&self, id: &str) -> Result<stats::Details> {
        self.read_cgroup(id, stats::read_details).await
    }

    async fn file(&self, id: &str, path: &str) -> Result<Option<Vec<u8>>> {
        files::read(self.client().await?, id, path).await
    }

    async fn user(&self, container: &Container) -> Option<User> {
        let State::Running { pid, .. } = container.state else { return container.user.clone() };
        container.user.clone().or_else(|| processes::user(pid, &container.id))
    }

    async fn anonymous_volumes(&self, id: &str) -> Result<Vec<(String, PathBuf)>> {
        let found = self.client().await?.inspect_container(id, None).await.map_err(from_docker)?;
        // Skiff's own mounts are binds, which have no name.
        let volumes = found.mounts.into_iter().flatten().filter(|mount| mount.name.is_some());
        Ok(volumes.filter_map(|mount| Some((mount.destination?, mount.source?.into()))).collect())
    }

    async fn disk_use(&self, id: &str) -> Result<DiskUse> {
        files::disk_use(self.client().await?, id).await
    }
}
