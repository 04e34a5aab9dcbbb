//! `skiff lab open` and `close`. The first makes a lab's Services, Ingresses, Gateways and
//! dashboard reachable on loopback ports of the host. The second closes these ports again.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kube::Client;
use serde_json::Value;
use skiff_api::untyped::{Place as _, text};
use skiff_lab::{Lab, process};
use tokio::time::sleep;

use super::forwards::{self, PortForward};
use super::{conflicts, front, masters};
use crate::ports::{FrontProxyClient, Request};
use crate::skiff::args::lab::OpenArgs;
use crate::skiffctl::shared::output::align_columns;

/// The kinds of objects that `skiff lab open` can make reachable on a loopback port. Each entry has
/// the names that a user may type, and the API path that lists the objects.
const OPENABLE_KINDS: [([&str; 3], &str); 3] = [
    (["service", "services", "svc"], "/api/v1/services"),
    (["ingress", "ingresses", "ing"], "/apis/networking.k8s.io/v1/ingresses"),
    (["gateway", "gateways", "gtw"], "/apis/gateway.networking.k8s.io/v1/gateways"),
];
const HTTP_ROUTES_PATH: &str = "/apis/gateway.networking.k8s.io/v1/httproutes";
/// How long to wait for the gateway's pods or the dashboard to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct OpenableObject {
    kind: &'static str,
    namespace: String,
    name: String,
    /// The addresses to forward. For an Ingress or Gateway, this is empty until the gateway serves
    /// the object.
    forwards: Vec<PortForward>,
}

pub(super) async fn open(lab: &Lab, args: &OpenArgs) -> anyhow::Result<()> {
    let client = masters::wait_for_healthy_api(lab).await?;
    args.port.into_iter().for_each(crate::published::warn_if_unpublished);
    let objects = match args.name.join("/").as_str() {
        "dashboard" => return open_dashboard(lab, args).await,
        "" if args.name.is_empty() => {
            let mut all = list_openable_objects(&client).await?;
            all.retain(|object| match &args.namespace {
                Some(namespace) => object.namespace == *namespace,
                None => object.namespace != "kube-system" && object.name != "kubernetes",
            });
            all
        }
        name => vec![wait_for_served_object(&client, name, args.namespace.as_deref()).await?],
    };
    ensure!(
        lab.nodes().count() > 0,
        "the lab has no real node, and only real nodes serve Services; run `skiff lab add node`"
    );
    warn_of_conflicts(&client, &objects).await?;
    let mut rows = open_ports(front::ensure_running(lab).await?, objects, args.port).await?;
    if args.url || (rows.len() == 1 && !args.name.is_empty()) {
        rows.iter().filter(|row| !row[2].is_empty()).for_each(|row| println!("{}", row[3]));
    } else if rows.is_empty() {
        let none =
            "No Service, Ingress or Gateway found. `skiff lab open dashboard` shows the lab.";
        eprintln!("{none}");
    } else {
        rows.insert(0, ["NAMESPACE", "NAME", "IN THE LAB", "ON THE HOST"].map(Into::into).into());
        print!("{}", align_columns(&rows));
    }
    Ok(())
}

pub(super) async fn close(lab: &Lab) -> anyhow::Result<()> {
    lab.stop_on_host("dashboard")?;
    if !front::is_running(lab) {
        // The process that forwards the host's ports into the lab is not running, so only delete
        // its saved list of ports. Do not send it a request, because another lab may use its port
        // by now.
        let file = lab.plan.dir.join(front::PORTS_FILE);
        return skiff_util::files::remove_tree(&file)
            .with_context(|| format!("cannot remove {}", file.display()));
    }
    front::ensure_running(lab).await?.send_request(&Request::Close).await.map(drop)
}

/// Warns if the address of an Ingress leads to another application. This happens, for example, when
/// the students of a class use the same host name.
async fn warn_of_conflicts(client: &Client, shown: &[OpenableObject]) -> anyhow::Result<()> {
    let shown = Vec::from_iter(shown.iter().filter(|object| object.kind == "ingress"));
    if shown.is_empty() {
        return Ok(());
    }
    let mut objects = Vec::new();
    for (kind, plural) in [("Ingress", "ingresses"), ("IngressClass", "ingressclasses")] {
        for mut object in
            list_or_empty(client, &format!("/apis/networking.k8s.io/v1/{plural}")).await?
        {
            object.put(&["apiVersion"], "networking.k8s.io/v1");
            object.put(&["kind"], kind);
            objects.push(object);
        }
    }
    let events =
        format!("/api/v1/events?fieldSelector=reason%3D{}", conflicts::PATH_CONFLICT_REASON);
    for (loser, cause) in
        conflicts::find_path_conflicts(objects, &list_or_empty(client, &events).await?)
    {
        if shown
            .iter()
            .any(|object| object.namespace == loser.namespace && object.name == loser.name)
        {
            eprintln!(
                "warning: another application answers for {loser}: {cause}; give each Ingress \
                 its own host"
            );
        }
    }
    Ok(())
}

/// Opens a loopback port for each address of the `objects`, and returns the rows of the output
/// table. The first address gets the `wanted` port.
async fn open_ports(
    front: FrontProxyClient,
    objects: Vec<OpenableObject>,
    mut wanted: Option<u16>,
) -> anyhow::Result<Vec<Vec<String>>> {
    let mut rows = Vec::new();
    let is_alone = objects.len() == 1;
    for OpenableObject { kind, namespace, name, forwards } in objects {
        let mut row =
            |label, url| rows.push(vec![namespace.clone(), format!("{kind}/{name}"), label, url]);
        if forwards.is_empty() {
            row(String::new(), "<no address>".to_owned());
        }
        for PortForward { label, scheme, target } in forwards {
            match front.send_request(&Request::Open(target, wanted.take())).await {
                Ok(port) => row(label, format!("{scheme}127.0.0.1:{port}")),
                Err(error) if is_alone => bail!("cannot open {kind}/{name}: {error:#}"),
                Err(error) => row(String::new(), format!("<{error}>")),
            }
        }
    }
    Ok(rows)
}

/// Finds the object `name`, and waits until it has an address. The wait is needed because the
/// gateway's pods start only when the first object needs them.
async fn wait_for_served_object(
    client: &Client,
    name: &str,
    namespace: Option<&str>,
) -> anyhow::Result<OpenableObject> {
    let began = Instant::now();
    loop {
        let object = choose_object(list_openable_objects(client).await?, name, namespace)?;
        if !object.forwards.is_empty() {
            return Ok(object);
        }
        let named = format!("{}/{} -n {}", object.kind, object.name, object.namespace);
        ensure!(
            object.kind != "service",
            "{name} has no cluster IP with a TCP port; `skiffctl port-forward {named} 8080:PORT` \
             reaches its pods"
        );
        ensure!(
            began.elapsed() < START_TIMEOUT,
            "cannot forward a local port: {name} gets no address for TCP within the time limit, \
             so the gateway does not seem to serve it; see `skiffctl describe {named}`"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Chooses the object that `wanted` refers to, in the form `[KIND/]NAME`. If several objects match,
/// prefers a Service, and prefers the namespace `default`.
fn choose_object(
    mut all: Vec<OpenableObject>,
    wanted: &str,
    namespace: Option<&str>,
) -> anyhow::Result<OpenableObject> {
    let mut name = wanted;
    if let Some((kind, object_name)) = wanted.split_once('/') {
        let known = OPENABLE_KINDS.iter().find(|(names, _)| names.contains(&&*kind.to_lowercase()));
        let (names, _) = known.with_context(|| {
            format!(
                "{wanted} is not a service, ingress or gateway; \
                 `skiffctl expose {wanted} --port=80` makes a Service"
            )
        })?;
        all.retain(|object| object.kind == names[0]);
        name = object_name;
    }
    all.retain(|object| object.name == name);
    let mut namespaces = Vec::from_iter(all.iter().map(|object| object.namespace.clone()));
    namespaces.sort();
    namespaces.dedup();
    let namespace = match &namespaces[..] {
        [] => bail!("the lab has no {wanted:?} to open; `skiff lab open` lists what it has"),
        [only] => namespace.unwrap_or(only),
        _ => namespace.unwrap_or("default"),
    };
    all.into_iter().find(|object| object.namespace == namespace).with_context(|| {
        format!(
            "{wanted} is not in the namespace {namespace}; use -n {}",
            namespaces.join(" or -n ")
        )
    })
}

async fn list_openable_objects(client: &Client) -> anyhow::Result<Vec<OpenableObject>> {
    let routes = list_or_empty(client, HTTP_ROUTES_PATH).await?;
    let mut objects = Vec::new();
    for ([kind, ..], path) in OPENABLE_KINDS {
        for object in list_or_empty(client, path).await? {
            let has = |pointer| object.pointer(pointer).is_some();
            let forwards = match kind {
                "service" => forwards::plan_port_forwards_for_service(&object),
                "ingress" if has("/status/loadBalancer/ingress/0") => {
                    forwards::plan_port_forwards_for_ingress(&object)
                }
                "gateway" if has("/status/addresses/0") => {
                    forwards::plan_port_forwards_for_gateway(&object, &routes)
                }
                _ => Vec::new(),
            };
            let [namespace, name] =
                ["namespace", "name"].map(|field| text(&object["metadata"][field]).into());
            objects.push(OpenableObject { kind, namespace, name, forwards });
        }
    }
    Ok(objects)
}

async fn list_or_empty(client: &Client, path: &str) -> anyhow::Result<Vec<Value>> {
    match client.request::<Value>(http::Request::get(path).body(Vec::new())?).await {
        // The resource may not exist, because users can delete the CRDs of the Gateway API.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        list => Ok(list?["items"].as_array().cloned().unwrap_or_default()),
    }
}

/// Starts `skiffctl dashboard` in the background if necessary, and prints its URL. The dashboard's
/// log file is private, because it contains the URL with the access token.
async fn open_dashboard(lab: &Lab, args: &OpenArgs) -> anyhow::Result<()> {
    let [log, pid_file] = ["dashboard.log", "dashboard.pid"].map(|file| lab.plan.dir.join(file));
    masters::close_dashboard_if_outdated(lab)?;
    if process::running(&pid_file).is_none() || args.port.is_some() || args.namespace.is_some() {
        lab.stop_on_host("dashboard")?;
        skiff_util::files::replace(&log, b"", skiff_util::files::Access::Private)?;
        let mut command = masters::admin_skiffctl_command(lab)?;
        command.args(["dashboard", "--url", "--port", &args.port.unwrap_or(0).to_string()]);
        command.args(args.namespace.iter().map(|namespace| format!("--namespace={namespace}")));
        process::start(command, &log, &pid_file).context("cannot start the dashboard")?;
    }
    let began = Instant::now();
    loop {
        let runs = process::running(&pid_file).is_some() && began.elapsed() < START_TIMEOUT;
        let logged = std::fs::read_to_string(&log)?;
        ensure!(runs, "the dashboard does not start: {}", logged.trim());
        if let Some(url) = logged.lines().find(|line| line.starts_with("http://")) {
            println!("{url}");
            let risk = "Anybody on this machine who has this address is the lab's administrator, until `skiff lab close`.";
            eprintln!("{risk}");
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
