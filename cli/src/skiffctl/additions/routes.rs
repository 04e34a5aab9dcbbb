//! Implements `top routes` and `why METHOD URL`, which report on the gateway's routes.
//!
//! Both commands query the gateway's pods through the API server.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use clap::Args;
use futures::{StreamExt, stream};
use http::Request;
use skiff_api::gateway::{ADMIN_PORT, NAME, NAMESPACE, POD_LABEL};
use skiff_api::untyped::items;
use skiff_gateway_dataplane::server::TOKEN_HEADER;
use skiff_gateway_dataplane::telemetry::{ConsumerStats, Explanation, Question, RouteStats, Stats};

use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::output::{align_columns, escape_controls, print_yaml};

#[derive(Debug, Args)]
pub(crate) struct TopRoutesArgs {
    /// Show only the routes with this name
    name: Option<String>,
    /// Show all namespaces, and also the requests that matched no route
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show a row for each consumer of a route: an API key, user or token subject
    #[arg(long, visible_alias = "by-consumer")]
    consumers: bool,
    /// Sort the rows by this measure
    #[arg(long, value_parser = ["requests", "errors", "latency"], default_value = "requests")]
    sort_by: String,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
}

pub(crate) async fn print_top_routes(
    session: &Session,
    args: &TopRoutesArgs,
) -> anyhow::Result<()> {
    let paths = admin_proxy_paths(session).await?;
    let token = &fetch_admin_token(session).await?;
    let fetch_stats = |path: String| async move {
        if args.consumers {
            fetch_consumer_stats(session, path, token).await
        } else {
            fetch_route_stats(session, path, token).await
        }
    };
    let mut answers = stream::iter(paths).map(fetch_stats).buffer_unordered(16);
    let mut routes = Vec::new();
    let mut answered = false;
    while let Some(answer) = answers.next().await {
        answered |= answer.is_ok();
        match answer {
            Ok(answer) => routes.extend(answer),
            Err(error) => warn(&format!(
                "the counts are incomplete, because one gateway pod could not be queried: {error}"
            )),
        }
    }
    ensure!(
        answered,
        "no gateway pod responds; see `skiffctl logs -n {NAMESPACE} daemonset/{NAME}`"
    );
    routes.retain(|(route, _)| args.all_namespaces || route.namespace == session.namespace);
    routes.retain(|(route, _)| args.name.as_ref().is_none_or(|name| *name == route.name));
    if routes.is_empty() {
        eprintln!("No requests found.");
    } else {
        print!("{}", render_stats_table(routes, args));
    }
    Ok(())
}

/// The counters of a route. If a consumer's name is given, the counters cover only that consumer's
/// requests.
type StatsRow = (RouteStats, Option<String>);

async fn fetch_route_stats(
    session: &Session,
    path: String,
    token: &[u8],
) -> anyhow::Result<Vec<StatsRow>> {
    let request = Request::get(path + "/routes").header(TOKEN_HEADER, token);
    let answer = session.send_raw_request(request.body(Vec::new())?).await?;
    let routes: Vec<RouteStats> = serde_json::from_slice(&answer)?;
    Ok(routes.into_iter().map(|route| (route, None)).collect())
}

async fn fetch_consumer_stats(
    session: &Session,
    path: String,
    token: &[u8],
) -> anyhow::Result<Vec<StatsRow>> {
    let request = Request::get(path + "/consumers").header(TOKEN_HEADER, token);
    let answer = session.send_raw_request(request.body(Vec::new())?).await?;
    let consumers: Vec<ConsumerStats> = serde_json::from_slice(&answer)?;
    Ok(consumers.into_iter().map(|stats| (stats.route, Some(stats.consumer))).collect())
}

/// Adds up the counters of all gateway pods, and formats the sums as a table.
fn render_stats_table(routes: Vec<StatsRow>, args: &TopRoutesArgs) -> String {
    let mut sums: BTreeMap<_, Stats> = BTreeMap::new();
    for (RouteStats { kind, namespace, name, stats }, consumer) in routes {
        let name = if kind.is_empty() {
            "<no route>".into()
        } else {
            format!("{}/{name}", kind.to_lowercase())
        };
        let consumer = consumer.map(|name| name.replace(char::is_control, "?"));
        let names = Vec::from_iter([namespace, name].into_iter().chain(consumer));
        sums.entry(names).or_default().add(&stats);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_key(|(_, stats)| {
        Reverse(match args.sort_by.as_str() {
            "errors" => stats.classes[4],
            "latency" => (stats.quantile(0.99) * 1e6) as u64,
            _ => stats.requests(),
        })
    });
    let head = ["NAMESPACE", "NAME", "CONSUMER", "REQUESTS", "4XX", "5XX", "P50", "P99"];
    let mut head = head.map(str::to_owned).to_vec();
    head.retain(|title| args.consumers || title != "CONSUMER");
    let rows = sums.into_iter().map(|(names, stats)| {
        let counts =
            [stats.requests(), stats.classes[3], stats.classes[4]].map(|count| count.to_string());
        let latencies =
            [0.5, 0.99].map(|quantile| format!("{:.1}ms", stats.quantile(quantile) * 1e3));
        [&names[..], &counts, &latencies].concat()
    });
    let rows = [head].into_iter().chain(rows).skip(args.no_headers.into());
    // The first column is the namespace, which only `--all-namespaces` shows.
    let first_column = usize::from(!args.all_namespaces);
    let rows: Vec<_> = rows.map(|mut row| row.split_off(first_column)).collect();
    align_columns(&rows)
}

/// Parses `[METHOD] URL` and the values of `--header` into a question for the gateway. Returns
/// `None` if the last word is not a URL, because the words then refer to an object such as a pod.
pub(crate) fn parse_http_request_to_explain(
    words: &[String],
    headers: &[String],
) -> anyhow::Result<Option<Question>> {
    let is_url = |word: &str| word.starts_with("http://") || word.starts_with("https://");
    let Some((url, method)) = words.split_last().filter(|(url, _)| is_url(url)) else {
        ensure!(headers.is_empty(), "--header needs a URL that starts with http:// or https://");
        return Ok(None);
    };
    let headers = headers.iter().map(|header| {
        let (name, value) = header
            .split_once(':')
            .with_context(|| format!("--header {header:?} does not have the form NAME: VALUE"))?;
        Ok((name.to_owned(), value.trim().to_owned()))
    });
    let method = method.first().map_or("GET".into(), |method| method.to_uppercase());
    Ok(Some(Question {
        method,
        url: url.clone(),
        headers: headers.collect::<anyhow::Result<_>>()?,
    }))
}

/// Prints how the gateway would route an HTTP request. `question` has the request's method, URL and
/// headers.
pub(crate) async fn print_route_explanation(
    session: &Session,
    question: &Question,
    output: Option<&str>,
) -> anyhow::Result<()> {
    let explanations = ask_gateway_how_it_routes_request(session, question).await?;
    match output {
        Some("yaml") => print_yaml(&serde_json::to_value(&explanations)?)?,
        Some(_) => println!("{:#}", serde_json::to_value(&explanations)?),
        None => print!(
            "{}",
            explanations.into_iter().map(render_explanation).collect::<Vec<_>>().join("\n")
        ),
    }
    Ok(())
}

async fn ask_gateway_how_it_routes_request(
    session: &Session,
    question: &Question,
) -> anyhow::Result<Vec<Explanation>> {
    let paths = admin_proxy_paths(session).await?;
    let token = fetch_admin_token(session).await?;
    let mut answer = Ok(Vec::new());
    // All gateway pods have the same routes, so the first successful response is enough.
    for path in paths.into_iter().take(3) {
        let request = Request::post(path + "/explain").header(TOKEN_HEADER, &*token);
        answer = session.send_raw_request(request.body(serde_json::to_vec(question)?)?).await;
        if answer.is_ok() {
            break;
        }
    }
    serde_json::from_slice(&answer?).context(
        "cannot parse the gateway's response; the gateway has another version than skiffctl",
    )
}

fn render_explanation(explanation: Explanation) -> String {
    let steps = explanation.steps.into_iter().chain([("Result".to_owned(), explanation.outcome)]);
    steps.map(|(stage, text)| format!("{:10}{}\n", stage + ":", escape_controls(&text))).collect()
}

async fn fetch_admin_token(session: &Session) -> anyhow::Result<Vec<u8>> {
    let secret = session.get(&format!("/api/v1/namespaces/{NAMESPACE}/secrets/{NAME}")).await?;
    skiff_text::json::bytes(&secret["data"]["token"])
        .context("the token in the gateway's Secret is not valid base64")
}

/// Returns, for each running gateway pod, the API path that proxies to the pod's admin port.
async fn admin_proxy_paths(session: &Session) -> anyhow::Result<Vec<String>> {
    let path = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let pods = session
        .get(&format!("{path}?labelSelector={}", percent_encode(&format!("{POD_LABEL}={NAME}"))))
        .await?;
    let running = items(&pods["items"]).iter().filter(|pod| pod["status"]["phase"] == "Running");
    let names = running.filter_map(|pod| pod["metadata"]["name"].as_str());
    let paths: Vec<_> = names.map(|name| format!("{path}/{name}:{ADMIN_PORT}/proxy")).collect();
    ensure!(
        !paths.is_empty(),
        "the gateway is not running; it starts when you create the first Ingress or Gateway"
    );
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_are_summed_over_the_gateways() {
        let rows = [("a\nn", 4), ("bob", 2), ("bob", 3)].map(|(consumer, refused)| {
            let mut stats = Stats::default();
            stats.classes = [0, 1, 0, refused, 0];
            let [kind, namespace, name] = ["Ingress", "a", "shop"].map(str::to_owned);
            (RouteStats { kind, namespace, name, stats }, Some(consumer.to_owned()))
        });
        let args = TopRoutesArgs {
            name: None,
            all_namespaces: false,
            consumers: true,
            sort_by: "requests".into(),
            no_headers: false,
        };
        let start = |line: &str| Vec::from_iter(line.split_whitespace().take(4)).join(" ");
        assert_eq!(
            Vec::from_iter(render_stats_table(rows.into(), &args).lines().map(start)),
            ["NAME CONSUMER REQUESTS 4XX", "ingress/shop bob 7 5", "ingress/shop a?n 5 4"]
        );
    }
}
