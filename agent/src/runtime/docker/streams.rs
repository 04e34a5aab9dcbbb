//! Opens the streams of logs, exec and attach. Those of a terminal go through `terminal`.

use std::time::Duration;

use bollard::container::LogOutput;
use bollard::{
    errors::Error, exec::StartExecResults, models::ExecConfig, query_parameters as query,
};
use futures::{StreamExt, future, stream, stream::BoxStream};
use tokio::time::sleep;

use super::{Docker, convert, errors::from_docker, terminal};
use super::{line_times::LineTimes, repeated_lines::RepeatedLines};
use crate::runtime::{
    AttachOptions, ExecOptions, LogOptions, Output, Result, RuntimeError, Session, State,
};

/// Time between two questions about a command that is starting.
const START_CHECK: Duration = Duration::from_millis(50);
/// Time for the first output of an exited container to come out of Docker's buffer.
const LAST_OUTPUT: Duration = Duration::from_secs(1);

pub(super) async fn logs(
    docker: &Docker,
    id: &str,
    options: &LogOptions,
) -> Result<BoxStream<'static, Result<Output>>> {
    let (client, api) = docker.negotiated().await?;
    if has_terminal(&client, id).await? {
        return terminal::log(&docker.socket, api, id, options).await;
    }
    let mut repeats = options.follow.then(|| RepeatedLines::new(options.timestamps));
    let mut times = options.timestamps.then(LineTimes::default);
    // Docker filters by whole seconds.
    let since =
        options.since.map_or(0, |at| i32::try_from(at.as_second().max(0)).unwrap_or(i32::MAX));
    let tail = options.tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
    let options = query::LogsOptionsBuilder::new()
        .follow(options.follow)
        .stdout(options.stdout)
        .stderr(options.stderr)
        .since(since)
        .timestamps(options.timestamps || repeats.is_some())
        .tail(&tail)
        .build();
    let pieces = client.logs(id, Some(options)).filter_map(|piece| async { output(piece) });
    let new = pieces.filter_map(move |piece| {
        future::ready(match (piece, &mut repeats) {
            (Ok(piece), Some(repeats)) => repeats.pass(piece).map(Ok),
            (piece, _) => Some(piece),
        })
    });
    Ok(Box::pin(new.map(move |piece| match &mut times {
        Some(times) => piece.map(|piece| times.take(piece)),
        None => piece,
    })))
}

pub(super) async fn exec(docker: &Docker, id: &str, options: &ExecOptions) -> Result<Session> {
    let (client, api) = docker.negotiated().await?;
    let config = ExecConfig {
        cmd: Some(options.command.clone()),
        tty: Some(options.tty),
        detach_keys: Some(terminal::DETACH_KEYS.into()),
        attach_stdin: Some(options.stdin),
        attach_stdout: Some(options.stdout),
        attach_stderr: Some(options.stderr),
        // User, privileges, variables and working directory are the container's.
        ..Default::default()
    };
    let created = client.create_exec(id, config).await.map_err(from_docker)?;
    if options.tty {
        return terminal::exec(&docker.socket, api, &created.id).await;
    }
    match client.start_exec(&created.id, None).await.map_err(from_docker)? {
        StartExecResults::Attached { output: pieces, input } => Ok(Session {
            id: created.id,
            output: Box::pin(pieces.filter_map(|piece| async { output(piece) })),
            input,
        }),
        StartExecResults::Detached => {
            Err(RuntimeError::Refused("the runtime did not attach to the command".into()))
        }
    }
}

/// Waits for the process of an exec session; `None` if it has ended or cannot start.
///
/// Docker opens the stream and sends `exec_start` before it calls runc, which may take seconds
/// under the container's CPU limit. No event follows, so this has to ask.
pub(super) async fn exec_pid(client: &bollard::Docker, session: &str) -> Result<Option<i32>> {
    loop {
        sleep(START_CHECK).await;
        let found = client.inspect_exec(session).await.map_err(from_docker)?;
        match (found.exit_code, found.pid) {
            (Some(_), _) => return Ok(None),
            (None, Some(pid @ 1..)) => return Ok(pid.try_into().ok()),
            (None, _) => {}
        }
    }
}

/// At a container's exit Docker closes the attachments that it has. A later one stays open and
/// silent, for a next start. So any output, or a container that still runs, proves that Docker
/// will end the stream; otherwise it ends here.
pub(super) async fn attach(docker: &Docker, id: &str, options: &AttachOptions) -> Result<Session> {
    let Session { id, output, input } = open_attachment(docker, id, options).await?;
    let client = docker.client().await?;
    let container = id.clone();
    let came_late = async move {
        let found = client.inspect_container(&container, None).await.map_err(from_docker);
        match found.map(|found| convert::container(found).state) {
            Ok(State::Exited { .. }) | Err(RuntimeError::NotFound(_)) => sleep(LAST_OUTPUT).await,
            _ => future::pending().await,
        }
    };
    let output = stream::once(async {
        tokio::select! {
            biased;
            (first, rest) = output.into_future() => Some(stream::iter([first?]).chain(rest)),
            () = came_late => None,
        }
    });
    Ok(Session { id, output: output.filter_map(future::ready).flatten().boxed(), input })
}

async fn open_attachment(docker: &Docker, id: &str, options: &AttachOptions) -> Result<Session> {
    let (client, api) = docker.negotiated().await?;
    if has_terminal(&client, id).await? {
        return terminal::attach(&docker.socket, api, id, options).await;
    }
    let query = query::AttachContainerOptionsBuilder::new()
        .stream(true)
        .stdin(options.stdin)
        .stdout(options.stdout)
        .stderr(options.stderr)
        .build();
    let attached = client.attach_container(id, Some(query)).await.map_err(from_docker)?;
    Ok(Session {
        id: id.to_owned(),
        output: Box::pin(attached.output.filter_map(|piece| async { output(piece) })),
        input: attached.input,
    })
}

async fn has_terminal(client: &bollard::Docker, id: &str) -> Result<bool> {
    let found = client.inspect_container(id, None).await;
    Ok(found.map_err(from_docker)?.config.and_then(|config| config.tty).unwrap_or(false))
}

fn output(piece: std::result::Result<LogOutput, Error>) -> Option<Result<Output>> {
    match piece {
        Ok(LogOutput::StdOut { message } | LogOutput::Console { message }) => {
            Some(Ok(Output::Stdout(message)))
        }
        Ok(LogOutput::StdErr { message }) => Some(Ok(Output::Stderr(message))),
        // Docker echoes stdin only in its own log formats.
        Ok(LogOutput::StdIn { .. }) => None,
        Err(error) => Some(Err(from_docker(error))),
    }
}
