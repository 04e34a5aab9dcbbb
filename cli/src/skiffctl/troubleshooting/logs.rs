//! `logs`: prints the output of containers.

use anyhow::bail;
use clap::Args;
use futures::{AsyncBufReadExt, AsyncReadExt};
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::all_containers;

use crate::skiffctl::advanced::wait;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::duration;
use crate::skiffctl::shared::errors::{self, Failures};
use crate::skiffctl::shared::select::Selector;
use crate::skiffctl::shared::streams::{self, Notes};
use crate::skiffctl::shared::target::{self, PodPurpose};
use crate::skiffctl::shared::typed::{decode, text};

/// The arguments of `skiffctl logs`.
#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// The pod, as POD or as TYPE/NAME of its workload
    target: Option<String>,
    /// Name of the container; an alternative to -c
    container_word: Option<String>,
    /// Print the log of this container
    #[arg(short, long)]
    container: Option<String>,
    /// Print the logs of all containers of the pod
    #[arg(long)]
    all_containers: bool,
    /// Print the logs of all pods that belong to TYPE/NAME
    #[arg(long)]
    all_pods: bool,
    /// Print the logs of the pods with these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// Keep printing new output
    #[arg(short, long)]
    follow: bool,
    /// Print the log of the container's previous run
    #[arg(short, long)]
    previous: bool,
    /// Start each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    /// Start each line with the names of the pod and the container
    #[arg(long)]
    prefix: bool,
    /// Print only the last N lines [default: all lines, or 10 with -l]
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    tail: Option<i64>,
    /// Print only lines newer than this, such as 5m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Print only lines written after this time, in RFC 3339 format
    #[arg(long, conflicts_with = "since")]
    since_time: Option<String>,
    /// Maximum number of bytes to print from each log
    #[arg(long)]
    limit_bytes: Option<i64>,
    /// How long to wait for a workload to have a pod
    #[arg(long, default_value = "20s", hide_short_help = true)]
    pod_running_timeout: String,
    /// Succeed even if a log cannot be read
    #[arg(long)]
    ignore_errors: bool,
    /// Maximum number of logs that are followed at once
    #[arg(long, default_value_t = 5, hide_short_help = true)]
    max_log_requests: usize,
}

pub(crate) async fn run(session: &Session, args: LogsArgs) -> anyhow::Result<()> {
    let choices = [args.all_containers, args.container.is_some(), args.container_word.is_some()];
    if choices.into_iter().filter(|given| *given).count() > 1 {
        bail!(
            "use only one of these ways to choose containers: -c, a container name after the \
             pod, or --all-containers"
        );
    }
    let kind = session.kinds().await?.find("pods")?;
    if let Some(word) = &args.target {
        wait::wait_for_first_pod(session, word, duration::parse(&args.pod_running_timeout)?)
            .await?;
    }
    let pods = match (&args.target, args.selector.text()) {
        (Some(word), None) if args.all_pods => target::find_pods(session, word).await?,
        (Some(word), None) => vec![target::find_best_pod(session, word, PodPurpose::Logs).await?],
        (None, Some(selector)) => {
            let path = kind.selector_path(&session.namespace, selector);
            let found = target::into_list_items(session.get(&path).await?);
            if found.is_empty() {
                eprintln!("No resources found in {} namespace.", session.namespace);
                return Ok(());
            }
            found
        }
        _ => bail!("specify either a pod or a label selector with -l, but not both"),
    };
    let mut sources = Vec::new();
    for pod in &pods {
        let pod: Pod = decode(pod)?;
        for container in selected_containers(&args, &pod)? {
            sources.push((text(&pod.metadata.name).to_owned(), container));
        }
    }
    let show = async |(pod, container): &(String, String)| {
        let printing = print_container_log(session, kind, &args, pod, container);
        match session.with_request_timeout(printing).await? {
            Err(error) if args.ignore_errors => {
                eprintln!("{}", errors::format_error(&error));
                Ok(())
            }
            printed => printed,
        }
    };
    if args.follow && sources.len() > 1 {
        if sources.len() > args.max_log_requests {
            bail!(
                "you are attempting to follow {} log streams, but maximum allowed concurrency is \
                 {}, use --max-log-requests to increase the limit",
                sources.len(),
                args.max_log_requests
            );
        }
        let streams = sources.iter().map(&show);
        return futures::future::try_join_all(streams).await.map(drop);
    }
    let mut failures = Failures::default();
    for source in &sources {
        if let Err(error) = show(source).await {
            failures.add(error);
        }
    }
    failures.into_result()
}

/// Returns the names of the pod's containers whose logs are to be printed.
fn selected_containers(args: &LogsArgs, pod: &Pod) -> anyhow::Result<Vec<String>> {
    if args.all_containers {
        return Ok(all_containers(pod).iter().map(|container| container.name.clone()).collect());
    }
    let wanted = args.container.as_deref().or(args.container_word.as_deref());
    Ok(vec![streams::choose_container(pod, wanted, Notes::Shown)?])
}

async fn print_container_log(
    session: &Session,
    kind: &Kind,
    args: &LogsArgs,
    pod: &str,
    container: &str,
) -> anyhow::Result<()> {
    let path = format!(
        "{}/log?{}",
        kind.object_path(&session.namespace, pod),
        log_query(args, container)?
    );
    let mut stream = session.get_stream(&path, "*/*").await?;
    let has_prefix = args.prefix || args.all_pods;
    // Print whole lines if each line needs a prefix, or if several logs may be followed at once.
    // Otherwise the lines of different logs could mix.
    if has_prefix || (args.follow && (args.all_containers || args.selector.has_selector_terms())) {
        let mut line =
            if has_prefix { format!("[pod/{pod}/{container}] ").into_bytes() } else { Vec::new() };
        let prefix_length = line.len();
        while stream.read_until(b'\n', &mut line).await? > 0 {
            if !line.ends_with(b"\n") {
                line.push(b'\n');
            }
            skiff_util::console::write_raw(&line);
            line.truncate(prefix_length);
        }
        return Ok(());
    }
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        skiff_util::console::write_raw(&buffer[..length]);
    }
}

fn log_query(args: &LogsArgs, container: &str) -> anyhow::Result<String> {
    // As in kubectl, the default is the last 10 lines if a selector chooses the pods, and the whole
    // log for a named pod.
    let tail =
        args.tail.or(args.selector.has_selector_terms().then_some(10)).filter(|lines| *lines >= 0);
    let since = args.since.as_deref().map(duration::parse_seconds).transpose()?;
    let pairs = [
        ("container", Some(percent_encode(container))),
        ("follow", args.follow.then(|| "true".into())),
        ("previous", args.previous.then(|| "true".into())),
        ("timestamps", args.timestamps.then(|| "true".into())),
        ("tailLines", tail.map(|lines| lines.to_string())),
        ("sinceSeconds", since.filter(|seconds| *seconds != 0).map(|seconds| seconds.to_string())),
        ("sinceTime", args.since_time.as_deref().map(percent_encode)),
        ("limitBytes", args.limit_bytes.filter(|bytes| *bytes != 0).map(|bytes| bytes.to_string())),
    ];
    let parameters: Vec<String> =
        pairs.into_iter().filter_map(|(key, value)| Some(format!("{key}={}", value?))).collect();
    Ok(parameters.join("&"))
}
