//! Opens Docker's streams for logs, exec and attach. The module `terminal` sends the requests for
//! all logs, and for the streams of a process that has a terminal. The module `follow` reads a
//! followed log from its files.

use std::time::Duration;

use bollard::container::LogOutput;
use bollard::{
    errors::Error,
    exec::{StartExecOptions, StartExecResults},
    models::ExecConfig,
    query_parameters as query,
};
use futures::{StreamExt, TryStreamExt, future, stream, stream::BoxStream};
use tokio::time::sleep;

use super::{Docker, convert, errors::to_runtime_error, log_frames, terminal};
use super::{follow::FollowedLog, line_times::OneTimestampPerLine};
use crate::runtime::{
    AttachOptions, ExecOptions, LogOptions, Output, Result, RuntimeError, Session, State,
};

/// The interval at which Docker is polled until an exec command has started.
const EXEC_START_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A container may have already exited when a client attaches. This is the time to wait for
/// Docker's buffered output in that case.
const BUFFERED_OUTPUT_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn open_log_stream(
    docker: &Docker,
    id: &str,
    options: &LogOptions,
) -> Result<BoxStream<'static, Result<Output>>> {
    let (client, api) = docker.client_and_api_version().await?;
    let details = client.inspect_container(id, None).await.map_err(to_runtime_error)?;

    let log_path = details.log_path.unwrap_or_default();
    if options.follow
        && let Some(log) = FollowedLog::open(&docker.socket, log_path.into(), options).await?
    {
        // Ask for the last line, because it may have been written after the files were opened.
        let new_lines = LogOptions {
            follow: true,
            tail: Some(1),
            stdout: true,
            stderr: true,
            ..LogOptions::default()
        };
        let activity = terminal::open_raw_log(&docker.socket, api, id, &new_lines).await?;
        return Ok(log.into_stream(activity, api));
    }

    let log = terminal::open_raw_log(&docker.socket, api, id, options).await?;
    if details.config.is_some_and(|config| config.tty == Some(true)) {
        return Ok(log.map_ok(Output::Stdout).boxed());
    }
    let pieces = log_frames::split_into_frames(log);
    if !options.timestamps {
        return Ok(pieces.boxed());
    }
    let mut timestamp_filter = OneTimestampPerLine::default();
    Ok(pieces.map_ok(move |piece| timestamp_filter.remove_timestamp_inside_line(piece)).boxed())
}

pub(super) async fn start_exec_session(
    docker: &Docker,
    id: &str,
    options: &ExecOptions,
) -> Result<Session> {
    let (client, api) = docker.client_and_api_version().await?;
    let config = ExecConfig {
        cmd: Some(options.command.clone()),
        tty: Some(options.tty),
        detach_keys: Some(terminal::DETACH_KEYS.into()),
        attach_stdin: Some(options.stdin),
        attach_stdout: Some(options.stdout),
        attach_stderr: Some(options.stderr),
        // The command inherits its user, privileges, environment variables and working directory
        // from the container.
        ..Default::default()
    };
    let created = client.create_exec(id, config).await.map_err(to_runtime_error)?;
    if options.tty {
        return terminal::start_exec(&docker.socket, api, &created.id).await;
    }
    // Without options, the library would send another request to ask whether there is a terminal.
    let no_terminal = StartExecOptions { tty: false, ..Default::default() };
    match client.start_exec(&created.id, Some(no_terminal)).await.map_err(to_runtime_error)? {
        StartExecResults::Attached { output: pieces, input } => Ok(Session {
            id: created.id,
            output: Box::pin(pieces.filter_map(|piece| async { convert_docker_output(piece) })),
            input,
        }),
        StartExecResults::Detached => Err(RuntimeError::Refused(
            "the runtime did not attach to the command, so the command's input and output \
             are not available"
                .into(),
        )),
    }
}

/// Waits until the process of an exec session has started, and returns its process id. Returns
/// `None` if the process has already exited or cannot start.
///
/// Docker opens the stream and sends the event `exec_start` before it calls runc. Under the
/// container's CPU limit, runc may then take seconds. Docker sends no further event when the
/// process has started, so this function has to poll.
pub(super) async fn wait_for_exec_pid(
    client: &bollard::Docker,
    session: &str,
) -> Result<Option<i32>> {
    loop {
        sleep(EXEC_START_POLL_INTERVAL).await;
        let exec = client.inspect_exec(session).await.map_err(to_runtime_error)?;
        match (exec.exit_code, exec.pid) {
            (Some(_), _) => return Ok(None),
            (None, Some(pid @ 1..)) => return Ok(pid.try_into().ok()),
            (None, _) => {}
        }
    }
}

/// Attaches to a container, and makes sure that the output stream closes when the container has
/// exited.
///
/// When a container exits, Docker closes the attach streams that exist at that moment. A stream
/// that is opened later stays open without output, waiting for the container's next start. Docker
/// will close the stream if any output arrives or the container still runs. Otherwise this function
/// closes it.
pub(super) async fn attach_until_exit(
    docker: &Docker,
    id: &str,
    options: &AttachOptions,
) -> Result<Session> {
    let Session { id, output, input } = open_attach_session(docker, id, options).await?;
    let client = docker.client().await?;
    let container = id.clone();
    let attached_after_exit = async move {
        let found = client.inspect_container(&container, None).await.map_err(to_runtime_error);
        match found.map(|found| convert::container_from_inspect(found).state) {
            Ok(State::Exited { .. }) | Err(RuntimeError::NotFound(_)) => {
                sleep(BUFFERED_OUTPUT_WAIT).await
            }
            _ => future::pending().await,
        }
    };
    let output = stream::once(async {
        tokio::select! {
            biased;
            (first, rest) = output.into_future() => Some(stream::iter([first?]).chain(rest)),
            () = attached_after_exit => None,
        }
    });
    Ok(Session { id, output: output.filter_map(future::ready).flatten().boxed(), input })
}

async fn open_attach_session(
    docker: &Docker,
    id: &str,
    options: &AttachOptions,
) -> Result<Session> {
    let (client, api) = docker.client_and_api_version().await?;
    if has_terminal(&client, id).await? {
        return terminal::attach(&docker.socket, api, id, options).await;
    }
    let query = query::AttachContainerOptionsBuilder::new()
        .stream(true)
        .stdin(options.stdin)
        .stdout(options.stdout)
        .stderr(options.stderr)
        .build();
    let attached = client.attach_container(id, Some(query)).await.map_err(to_runtime_error)?;
    Ok(Session {
        id: id.to_owned(),
        output: Box::pin(
            attached.output.filter_map(|piece| async { convert_docker_output(piece) }),
        ),
        input: attached.input,
    })
}

async fn has_terminal(client: &bollard::Docker, id: &str) -> Result<bool> {
    let found = client.inspect_container(id, None).await;
    Ok(found.map_err(to_runtime_error)?.config.and_then(|config| config.tty).unwrap_or(false))
}

fn convert_docker_output(piece: std::result::Result<LogOutput, Error>) -> Option<Result<Output>> {
    match piece {
        Ok(LogOutput::StdOut { message } | LogOutput::Console { message }) => {
            Some(Ok(Output::Stdout(message)))
        }
        Ok(LogOutput::StdErr { message }) => Some(Ok(Output::Stderr(message))),
        // Docker includes stdin only in its own log formats, so it can be ignored here.
        Ok(LogOutput::StdIn { .. }) => None,
        Err(error) => Some(Err(to_runtime_error(error))),
    }
}
