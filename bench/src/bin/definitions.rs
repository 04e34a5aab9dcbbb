//! Measures the cost of CustomResourceDefinitions (CRDs): the time to apply many CRDs, the time
//! until the API server serves a new kind, and the memory that the CRDs need.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Parser;
use serde_json::{Map, Value, json};
use skiff_bench::process;
use skiff_bench::report::{head, mebibytes, row, spread};
use skiff_tests::{kubectl_in, skiff};

/// The longest time to wait until the API server is ready, or until it serves a new kind.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Parser)]
struct Args {
    /// Number of CRDs that the first measurement applies at once
    #[arg(long, default_value_t = 100)]
    applied: usize,
    /// Size of each CRD in the first measurement, in kB
    #[arg(long, default_value_t = 50)]
    size: usize,
    /// Number of CRDs in the measurement of a large cluster
    #[arg(long, default_value_t = 2000)]
    many: usize,
    /// Size of each CRD in the measurement of a large cluster, in kB
    #[arg(long, default_value_t = 10)]
    many_size: usize,
}

/// A `skiff server` process, which is a control plane without nodes. Dropping this value kills the
/// process.
struct Server {
    process: Child,
    dir: tempfile::TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Server {
    fn start() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let port = skiff_tests::free_port().to_string();
        let data_dir = dir
            .path()
            .to_str()
            .context("the path of the temporary directory is not valid UTF-8")?;
        let mut command = skiff(&["server", "--data-dir", data_dir, "--api-port", &port]);
        let log = File::create(dir.path().join("log"))?;
        let process = command.stdout(Stdio::null()).stderr(log).spawn()?;
        let server = Self { process, dir };
        let begun = Instant::now();
        while !server.kubectl(&["get", "--raw", "/readyz"]).output()?.status.success() {
            let log = std::fs::read_to_string(server.dir.path().join("log"))?;
            ensure!(
                begun.elapsed() < TIMEOUT,
                "the API server did not become ready in time; its log is: {log}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        // Give the controllers time to finish their initial list requests.
        std::thread::sleep(Duration::from_secs(3));
        Ok(server)
    }

    fn kubectl(&self, arguments: &[&str]) -> Command {
        kubectl_in(&self.dir.path().join("admin.kubeconfig"), arguments)
    }

    /// Runs `kubectl`, and returns how long the command took.
    fn time_kubectl(&self, arguments: &[&str]) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let output = self.kubectl(arguments).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "kubectl {arguments:?} failed: {errors}");
        Ok(begun.elapsed())
    }

    fn resident_mebibytes(&self) -> anyhow::Result<f64> {
        Ok(mebibytes(process::resident(self.process.id())?))
    }

    /// Writes `count` CRDs to a file, and returns how long `kubectl apply` takes for that file.
    fn time_applying_crds(
        &self,
        group: &str,
        count: usize,
        kilobytes: usize,
    ) -> anyhow::Result<Duration> {
        let path = self.dir.path().join(group);
        write_crd_file(&path, group, count, kilobytes)?;
        let file =
            path.to_str().context("the path of the file with the CRDs is not valid UTF-8")?;
        self.time_kubectl(&["apply", "--server-side", "-f", file])
    }
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    head();
    let server = Server::start()?;
    let before = server.resident_mebibytes()?;
    let cpu_before = process::cpu_with_children(server.process.id())?;
    let took = server.time_applying_crds("one.example", args.applied, args.size)?;
    let used = process::cpu_with_children(server.process.id())? - cpu_before;
    let what =
        format!("{} definitions of {} kB, `kubectl apply --server-side`", args.applied, args.size);
    row(&what, &format!("{took:.2?}, with {used:.2?} of the server's CPU"), "3 s");
    let added_memory = server.resident_mebibytes()? - before;
    row("more resident memory after that", &format!("{added_memory:.1} MiB"), "30 MiB");
    measure_time_until_kind_is_served(&server)?;
    drop(server);

    let server = Server::start()?;
    let took = server.time_applying_crds("many.example", args.many, args.many_size)?;
    let what = format!("{} definitions of {} kB, applied", args.many, args.many_size);
    row(&what, &format!("{:.1} s", took.as_secs_f64()), "");
    let mut times = Vec::new();
    for nth in 0..3 {
        let cache = server.dir.path().join(format!("cache-{nth}"));
        let cache =
            cache.to_str().context("the path of kubectl's cache directory is not valid UTF-8")?;
        let took = server.time_kubectl(&["get", "kind7s.many.example", "--cache-dir", cache])?;
        times.push(took.as_secs_f64());
    }
    let (_, median, most) = spread(&mut times);
    let measured = format!("{median:.2} s (at most {most:.2})");
    row("first `kubectl get` with an empty cache", &measured, "1 s");
    row("resident memory", &format!("{:.0} MiB", server.resident_mebibytes()?), "200 MiB");
    Ok(())
}

/// Measures and prints the time from the creation of a CRD until the first successful list request
/// for the new kind.
fn measure_time_until_kind_is_served(server: &Server) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let config = kube::config::Kubeconfig::read_from(server.dir.path().join("admin.kubeconfig"))?;
    runtime.block_on(async {
        let options = kube::config::KubeConfigOptions::default();
        let config = kube::Config::from_custom_kubeconfig(config, &options).await?;
        let client = kube::Client::try_from(config)?;
        let mut times = Vec::new();
        for nth in 0..20 {
            let definition = crd_of_size("served.example", nth, 50);
            let create =
                http::Request::post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions")
                    .header("content-type", "application/json")
                    .body(definition.to_string().into_bytes())?;
            client.request::<Value>(create).await?;
            let begun = Instant::now();
            let path = format!("/apis/served.example/v1/kind{nth}s");
            while client.request_text(http::Request::get(&path).body(Vec::new())?).await.is_err() {
                ensure!(
                    begun.elapsed() < TIMEOUT,
                    "the API server did not start to serve {path} in time"
                );
            }
            times.push(begun.elapsed().as_secs_f64() * 1000.0);
        }
        let (_, median, most) = spread(&mut times);
        let measured = format!("{median:.1} ms (at most {most:.1})");
        row("creation of a definition to the first list of its kind", &measured, "50 ms");
        Ok(())
    })
}

fn write_crd_file(path: &Path, group: &str, count: usize, kilobytes: usize) -> anyhow::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for nth in 0..count {
        writeln!(file, "---\n{}", crd_of_size(group, nth, kilobytes))?;
    }
    Ok(file.flush()?)
}

/// Returns a CRD with a size of about `kilobytes`. Each field has a description, as in a CRD that
/// is generated from documented types.
fn crd_of_size(group: &str, nth: usize, kilobytes: usize) -> Value {
    let field = |index: usize| {
        let schema = json!({
            "description": format!("Field {index} of the kind, with a sentence about its meaning and its default."),
            "type": "string",
            "minLength": 1,
            "pattern": "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$",
        });
        (format!("field{index}"), schema)
    };
    let bytes_per_field = field(100).1.to_string().len() + 12;
    let fields: Map<String, Value> = (0..kilobytes * 1000 / bytes_per_field).map(field).collect();
    let plural = format!("kind{nth}s");
    let kind = format!("Kind{nth}");
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                    "spec": {"type": "object", "properties": fields},
                    "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                }}},
            }],
        },
    })
}
