//! The `create` command creates objects from manifest files, or a single object from flags.
//!
//! Subcommands such as `create deployment` each have an `ObjectGenerator`, which turns the flags
//! into an object. `generate_and_create` then sends the object to the server, or only prints it in
//! a client-side dry run.

mod config;
mod network;
mod policy;
mod rbac;
mod workload;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Map, Value};
use skiff_api::untyped::{Place as _, text};

use crate::skiffctl::args::{DryRun, FileArgs, ValidateArgs, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::errors::{FailedOperation, Failures};
use crate::skiffctl::shared::write::{self, ResultPrinter};
use crate::skiffctl::shared::{manifest, target};

pub(crate) use config::{DataSources, build_config_map, build_secret};
pub(crate) use rbac::build_subjects;

/// The arguments of `skiffctl create`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct CreateArgs {
    #[command(subcommand)]
    generator: Option<CreateSubcommand>,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    #[command(flatten)]
    validate: ValidateArgs,
    /// Save the manifest in an annotation, for a later `apply`
    #[arg(long)]
    save_config: bool,
}

#[derive(Debug, Subcommand)]
enum CreateSubcommand {
    /// Create a Deployment, which runs replicas of a pod
    #[command(visible_alias = "deploy")]
    Deployment(GeneratorArgs<workload::CreateDeploymentFlags>),
    /// Create a Job, which runs a pod until it completes
    Job(GeneratorArgs<workload::CreateJobFlags>),
    /// Create a CronJob, which starts Jobs on a schedule
    #[command(name = "cronjob", visible_alias = "cj")]
    CronJob(GeneratorArgs<workload::CreateCronJobFlags>),
    /// Create a ConfigMap from files and literal values
    #[command(name = "configmap", visible_alias = "cm")]
    ConfigMap(GeneratorArgs<config::ConfigMap>),
    /// Create a Secret from files and literal values
    Secret(config::SecretArgs),
    /// Create a Service, which gives a set of pods one address
    #[command(visible_alias = "svc")]
    Service(network::ServiceArgs),
    /// Create an Ingress, which routes HTTP requests to Services
    #[command(visible_alias = "ing")]
    Ingress(GeneratorArgs<network::Ingress>),
    /// Create a Namespace
    #[command(visible_alias = "ns")]
    Namespace(GeneratorArgs<policy::Namespace>),
    /// Create a ServiceAccount, which is an identity for pods
    #[command(name = "serviceaccount", visible_alias = "sa")]
    ServiceAccount(GeneratorArgs<policy::ServiceAccount>),
    /// Request a token for a ServiceAccount
    Token(policy::TokenArgs),
    /// Create a ResourceQuota, which limits what a namespace can use
    #[command(visible_alias = "resourcequota")]
    Quota(GeneratorArgs<policy::Quota>),
    /// Create a PodDisruptionBudget, which limits how many pods can be evicted
    #[command(name = "poddisruptionbudget", visible_alias = "pdb")]
    DisruptionBudget(GeneratorArgs<policy::DisruptionBudget>),
    /// Create a PriorityClass, which defines a priority for pods
    #[command(name = "priorityclass", visible_alias = "pc")]
    PriorityClass(GeneratorArgs<policy::PriorityClass>),
    /// Create a Role, which defines permissions in a namespace
    Role(GeneratorArgs<rbac::Role>),
    /// Create a ClusterRole, which defines permissions for any namespace or the whole cluster
    #[command(name = "clusterrole")]
    ClusterRole(GeneratorArgs<rbac::ClusterRole>),
    /// Create a RoleBinding, which grants a role in one namespace
    #[command(name = "rolebinding")]
    RoleBinding(GeneratorArgs<rbac::RoleBinding>),
    /// Create a ClusterRoleBinding, which grants a ClusterRole in the whole cluster
    #[command(name = "clusterrolebinding")]
    ClusterRoleBinding(GeneratorArgs<rbac::ClusterRoleBinding>),
}

/// The arguments of a `create` subcommand: the new object's name, the generator's flags, and the
/// flags that all generators share.
#[derive(Debug, Args)]
struct GeneratorArgs<T: Args> {
    /// Name of the new object
    name: String,
    #[command(flatten)]
    flags: T,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// Save the manifest in an annotation, for a later `apply`
    #[arg(long, hide_short_help = true)]
    save_config: bool,
}

/// Turns the flags of a `create` subcommand into an object.
trait ObjectGenerator {
    async fn generate_object(&self, session: &Session, name: &str) -> anyhow::Result<Value>;
}

pub(crate) async fn run(session: &Session, args: CreateArgs) -> anyhow::Result<()> {
    match &args.generator {
        None => create_from_files(session, &args).await,
        Some(CreateSubcommand::Deployment(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::Job(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::CronJob(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::ConfigMap(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::Secret(secret)) => secret.create_secret_from_flags(session).await,
        Some(CreateSubcommand::Service(service)) => {
            service.create_service_from_flags(session).await
        }
        Some(CreateSubcommand::Ingress(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::Namespace(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::ServiceAccount(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::Token(token)) => token.request_and_print_token(session).await,
        Some(CreateSubcommand::Quota(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::DisruptionBudget(named)) => {
            generate_and_create(session, named).await
        }
        Some(CreateSubcommand::PriorityClass(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::Role(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::ClusterRole(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::RoleBinding(named)) => generate_and_create(session, named).await,
        Some(CreateSubcommand::ClusterRoleBinding(named)) => {
            generate_and_create(session, named).await
        }
    }
}

/// Generates an object from flags, and creates it on the server. A client-side dry run only prints
/// the result.
async fn generate_and_create<T: Args + ObjectGenerator>(
    session: &Session,
    named: &GeneratorArgs<T>,
) -> anyhow::Result<()> {
    let object = named.flags.generate_object(session, &named.name).await?;
    create_object_and_print_result(session, &named.write, named.save_config, object).await
}

/// Creates a generated object and reports the result. This is the non-generic part of
/// [`generate_and_create`], so that it is compiled once instead of once for each generator.
async fn create_object_and_print_result(
    session: &Session,
    args: &WriteObjectArgs,
    save_config: bool,
    mut object: Value,
) -> anyhow::Result<()> {
    let kind = Kind::built_in_for_object(&object)?;
    if let Some(namespace) = session.global.given_namespace().filter(|_| kind.namespaced) {
        object.put(&["metadata", "namespace"], namespace);
    }
    if save_config {
        crate::skiffctl::advanced::apply::set_last_applied_annotation(&mut object)?;
    }
    let report = ResultPrinter::new(args)?;
    let created = write::create(session, args, "create", &kind, &session.namespace, object).await;
    let during = || FailedOperation(format!("failed to create {}", kind.singular));
    report.print_result(&kind, created.with_context(during)?, "created")
}

async fn create_from_files(session: &Session, args: &CreateArgs) -> anyhow::Result<()> {
    let report = ResultPrinter::new(&args.write)?;
    let mut failures = Failures::default();
    for manifest in manifest::load(session, &args.files).await? {
        let object = &manifest.object;
        let is_client_dry_run = args.write.dry_run == DryRun::Client;
        let kind = match Kind::built_in(text(&object["apiVersion"]), text(&object["kind"])) {
            Some(kind) if is_client_dry_run => kind,
            _ => manifest.kind(session).await?,
        };
        let mut object = manifest.object;
        let explain = |error| manifest.origin.add_manifest_hint_to_error(error);
        let namespace = target::namespace_of(session, &kind, &object).map_err(explain)?;
        if kind.namespaced {
            object.put(&["metadata", "namespace"], namespace.clone());
        }
        write::remove_resource_version(&mut object);
        if args.save_config
            || crate::skiffctl::advanced::apply::has_last_applied_annotation(&object)
        {
            crate::skiffctl::advanced::apply::set_last_applied_annotation(&mut object)?;
        }
        let created = if is_client_dry_run {
            Ok(object)
        } else {
            let query = write::field_manager_query(&args.write, "create");
            let path = kind.path(Some(&namespace))
                + &query
                + "&fieldValidation="
                + args.validate.field_validation();
            session.request_json(Method::POST, &path, Some(&object)).await.map_err(explain)
        };
        match created
            .with_context(|| FailedOperation(format!("error when creating {:?}", manifest.source)))
        {
            Ok(object) => report.print_result(&kind, object, "created")?,
            Err(error) => failures.add(error),
        }
    }
    failures.into_result()
}

/// Parses `KEY=VALUE` words into a mapping. A repeated key is an error.
fn parse_unique_key_values(words: &[String]) -> anyhow::Result<Map<String, Value>> {
    let mut map = Map::new();
    for word in words {
        let (key, value) = word
            .split_once('=')
            .with_context(|| format!("{word:?} is not in the form KEY=VALUE"))?;
        if map.insert(key.to_owned(), value.into()).is_some() {
            bail!("cannot add key {key:?}, another key by that name already exists");
        }
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;
    use crate::skiffctl::args::Cli;
    use crate::skiffctl::verbs::Command;

    /// Generates the object that a `create` command line describes, without contacting a server.
    async fn generate_from_command_line(line: &str) -> anyhow::Result<Value> {
        let words = line.split_whitespace().map(|word| word.replace('_', " "));
        let cli =
            Cli::parse_from(["skiffctl".to_owned(), "create".to_owned()].into_iter().chain(words));
        let session = Session::open(&cli.global, DryRun::Client).await;
        let Command::Create(args) = cli.command else { panic!("not create") };
        match args.generator.unwrap() {
            CreateSubcommand::Deployment(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::Job(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::CronJob(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::ConfigMap(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::Ingress(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::Quota(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::DisruptionBudget(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::PriorityClass(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::RoleBinding(named) => {
                named.flags.generate_object(&session, &named.name).await
            }
            CreateSubcommand::Secret(secret) => secret.generate_object(&session).await,
            CreateSubcommand::Service(service) => service.build_service_from_flags(&session).await,
            _ => panic!("not in this test"),
        }
    }

    /// A function that extracts the part of a generated object that a test case checks.
    type ExtractCheckedPart = fn(&Value) -> Value;

    #[tokio::test]
    async fn flags_become_objects() {
        let cases: [(&str, ExtractCheckedPart, Value); 17] = [
            (
                "deployment web --image=a/b/nginx:1",
                |o| o["spec"]["template"]["spec"].clone(),
                json!({"containers": [{"name": "nginx", "image": "a/b/nginx:1"}]}),
            ),
            ("deployment web --image=x --replicas=3", |o| o["spec"]["replicas"].clone(), json!(3)),
            (
                "job once --image=x -- date -u",
                |o| o["spec"]["template"]["spec"]["containers"][0]["command"].clone(),
                json!(["date", "-u"]),
            ),
            (
                "cronjob c --image=x --schedule=1_*_*_*_*",
                |o| o["spec"]["schedule"].clone(),
                json!("1 * * * *"),
            ),
            ("cm m --from-literal=a=b=c", |o| o["data"].clone(), json!({"a": "b=c"})),
            ("secret generic s --from-literal=a=hi", |o| o["data"].clone(), json!({"a": "aGk="})),
            (
                "secret docker-registry r --docker-username=u --docker-password=p \
                 --docker-server=h",
                |o| o["type"].clone(),
                json!("kubernetes.io/dockerconfigjson"),
            ),
            (
                "svc clusterip s --tcp=80:8080",
                |o| o["spec"].clone(),
                json!({"type": "ClusterIP", "selector": {"app": "s"}, "ports": [{"name": "80-8080", "port": 80, "protocol": "TCP", "targetPort": 8080}]}),
            ),
            (
                "svc nodeport s --tcp=80 --node-port=30001",
                |o| o["spec"]["ports"][0]["nodePort"].clone(),
                json!(30001),
            ),
            (
                "svc externalname s --external-name=example.com",
                |o| o["spec"]["externalName"].clone(),
                json!("example.com"),
            ),
            (
                "ing i --rule=a.com/x*=web:80",
                |o| o["spec"]["rules"][0].clone(),
                json!({"host": "a.com", "http": {"paths": [{"path": "/x", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}}]}}),
            ),
            (
                "ing i --rule=a.com/=web:http,tls=cert",
                |o| o["spec"]["tls"].clone(),
                json!([{"hosts": ["a.com"], "secretName": "cert"}]),
            ),
            (
                "quota q --hard=cpu=1,pods=2",
                |o| o["spec"]["hard"].clone(),
                json!({"cpu": "1", "pods": "2"}),
            ),
            (
                "pdb p --selector=app=web --min-available=1",
                |o| o["spec"].clone(),
                json!({"selector": {"matchLabels": {"app": "web"}}, "minAvailable": 1}),
            ),
            (
                "pdb p --selector=app=web --max-unavailable=50%",
                |o| o["spec"]["maxUnavailable"].clone(),
                json!("50%"),
            ),
            ("priorityclass p --value=5", |o| o["value"].clone(), json!(5)),
            (
                "rolebinding b --clusterrole=view --serviceaccount=ns:sa --subject-user=jane",
                |o| o["subjects"].clone(),
                json!([{"kind": "User", "name": "jane", "apiGroup": "rbac.authorization.k8s.io"}, {"kind": "ServiceAccount", "name": "sa", "namespace": "ns"}]),
            ),
        ];
        for (line, part, expected) in cases {
            assert_eq!(part(&generate_from_command_line(line).await.unwrap()), expected, "{line}");
        }
    }

    #[tokio::test]
    async fn contradictory_flags_are_refused() {
        for line in [
            "cm m --from-literal=a=b --from-literal=a=c",
            "cm m --from-literal=a",
            "cm m --from-file=/no/such/file",
            "job j",
            "svc clusterip s",
            "svc clusterip s --tcp=99999",
            "ing i --rule=nothing",
            "pdb p --selector=app=web",
            "rolebinding b --clusterrole=view --serviceaccount=sa",
            "rolebinding b --subject-user=jane",
        ] {
            assert!(generate_from_command_line(line).await.is_err(), "{line}");
        }
    }
}
