//! `skiff lab pause`, `step` and `resume`: let a learner watch a test cluster work in slow motion.
//!
//! While the scheduler, the controllers or the agents are paused, they wait before each action,
//! such as creating a pod. A step lets one waiting action run, and prints an explanation of it.

use std::io::{IsTerminal, Write, stdout};
use std::time::Duration;

use anyhow::{anyhow, bail};
use kube::Client;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skiff_diagnosis::slow::{Mode, PATH, Progress, Step};
use skiff_lab::Lab;
use tokio::time::{sleep, timeout};

use super::masters::STATUS_TIMEOUT;
use super::step_text::ActionPrintOptions;
use crate::skiff::access;

/// The time-out for one request of `skiff lab pause`, `step` or `resume`. It is long because `step`
/// waits twice: until a paused component wants to do something, and until the component has done
/// it.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
/// After `skiff lab step`, the scheduler, controllers and agents get this long to react to the
/// change. Then the command lists what they want to do next.
const REACTION_DELAY: Duration = Duration::from_millis(150);

/// Pauses or resumes components of the lab's cluster, such as the scheduler or the controllers.
/// `parts` has their names, and an empty list means all components. `operation` is `pause` or
/// `resume`.
pub(super) async fn pause_or_resume(
    lab: &Lab,
    operation: &str,
    parts: &[String],
) -> anyhow::Result<()> {
    lab.need_quorum_without_vacant_masters()?;
    let mode: Mode =
        send_slow_motion_request(&access::admin_client(&lab.plan.dir)?, operation, json!(parts))
            .await?;
    skiff_util::console::print_advice(
        mode.notice().as_deref().unwrap_or("The lab runs at full speed."),
    );
    Ok(())
}

/// Lets the paused components run up to `count` actions, such as creating a pod. These are the
/// components that `skiff lab pause` has paused. Prints an explanation of each action. Stops early
/// if no action is waiting.
pub(super) async fn run_next_paused_actions(
    lab: &Lab,
    count: u32,
    as_json: bool,
    is_full: bool,
) -> anyhow::Result<()> {
    lab.need_quorum_without_vacant_masters()?;
    let client = access::admin_client(&lab.plan.dir)?;
    let is_terminal = stdout().is_terminal();
    let layout = ActionPrintOptions {
        is_full: is_full || !is_terminal,
        has_summaries: !is_full,
        has_colour: is_terminal && std::env::var_os("NO_COLOR").is_none(),
    };
    let mut used_lines = 0;
    for _ in 0..count {
        let Some(step) =
            send_slow_motion_request::<Option<Step>>(&client, "step", Value::Null).await?
        else {
            break;
        };
        let text =
            if as_json { json!(step).to_string() } else { layout.format_step(&step).join("\n") };
        used_lines = text.lines().count();
        // If stdout is closed, let no more paused actions run, because nobody would see their
        // explanations.
        if writeln!(stdout(), "{text}").is_err() {
            return Ok(());
        }
    }
    if !as_json {
        sleep(REACTION_DELAY).await;
        let progress: Progress = send_slow_motion_request(&client, "progress", Value::Null).await?;
        let _ = writeln!(
            stdout(),
            "{}",
            layout.format_next_actions_of_components(&progress, used_lines).join("\n")
        );
    }
    Ok(())
}

/// Asks a master which components are paused by `skiff lab pause`: the scheduler, the controllers
/// or the agents. If no master responds, the result says that none is paused.
pub(super) async fn fetch_slow_motion_mode(lab: &Lab) -> Mode {
    let ask = async {
        let request = http::Request::get(PATH).body(Vec::new()).ok()?;
        access::admin_client(&lab.plan.dir).ok()?.request(request).await.ok()
    };
    timeout(STATUS_TIMEOUT, ask).await.ok().flatten().unwrap_or_default()
}

async fn send_slow_motion_request<T: DeserializeOwned>(
    client: &Client,
    operation: &str,
    input: Value,
) -> anyhow::Result<T> {
    let request =
        http::Request::post(format!("{PATH}/{operation}")).body(input.to_string().into())?;
    match timeout(OPERATION_TIMEOUT, client.request_text(request)).await {
        Ok(Ok(answer)) => Ok(serde_json::from_str(&answer)?),
        Ok(Err(kube::Error::Api(status))) => Err(anyhow!(status.message)),
        _ => bail!("no master of the lab answers; `skiff lab up` starts the masters that are down"),
    }
}
