//! Lists all verbs of `skiffctl`, each with its name, its flags and the function that runs it.
//!
//! To add a verb, write its file in one of the group modules, such as `basic`, and add a line here.
//! Then give the verb a help group and examples in `help/skiffctl.txt`.

use std::process::ExitCode;

use super::additions::*;
use super::advanced::*;
use super::basic::*;
use super::cluster_management::*;
use super::deploy::*;
use super::other::*;
use super::settings::*;
use super::shared::connect::Session;
use super::troubleshooting::*;

/// The result of a successful verb, which becomes the exit code of `skiffctl`. A verb returns
/// either `()` or an `ExitCode`, for example that of a command that it ran.
pub(super) trait IntoExitCode {
    fn code(self) -> ExitCode;
}

impl IntoExitCode for () {
    fn code(self) -> ExitCode {
        ExitCode::SUCCESS
    }
}

impl IntoExitCode for ExitCode {
    fn code(self) -> ExitCode {
        self
    }
}

macro_rules! verbs {
    ($($(#[$attribute:meta])* $name:ident($args:ty) => $run:path,)*) => {
        /// All verbs of `skiffctl`, each with its parsed arguments.
        #[derive(Debug, clap::Subcommand)]
        pub(super) enum Command {
            $($(#[$attribute])* $name($args),)*
        }

        impl Command {
            /// Runs the verb.
            pub(super) async fn run(self, session: &Session) -> anyhow::Result<ExitCode> {
                match self {
                    // Put the verb's future on the heap. The futures of the verbs are large, and
                    // only one verb runs.
                    $(Self::$name(args) => Box::pin($run(session, args)).await.map(IntoExitCode::code),)*
                }
            }
        }
    };
}

verbs! {
    // The following group has the verbs that a beginner needs first.
    /// List objects, such as pods, deployments and services
    Get(get::GetArgs) => get::run,
    /// Show objects in detail, with their events
    Describe(describe::DescribeArgs) => describe::run,
    /// Create or update objects from files
    Apply(apply::ApplyArgs) => apply::run,
    /// Create an object from a file or from flags
    Create(create::CreateArgs) => create::run,
    /// Run an image in a pod
    Run(run::RunArgs) => run::run,
    /// Create a service for an object's pods
    Expose(expose::ExposeArgs) => expose::run,
    /// Delete objects
    Delete(delete::DeleteArgs) => delete::run,

    // The following group has the verbs that work with running pods.
    /// Print the output of containers
    Logs(logs::LogsArgs) => logs::run,
    /// Run a command in a container
    Exec(exec::ExecArgs) => exec::run,
    /// Connect to the main process of a container
    Attach(attach::AttachArgs) => attach::run,
    /// Forward local ports to a pod
    PortForward(port_forward::PortForwardArgs) => port_forward::run,
    /// Copy files to and from containers
    Cp(cp::CpArgs) => cp::run,
    /// Debug a pod or a node with an additional container
    Debug(debug::DebugArgs) => debug::run,

    // The following group has the verbs that change existing objects.
    /// Edit objects in your editor
    Edit(edit::EditArgs) => edit::run,
    /// Change fields of an object
    Patch(patch::PatchArgs) => patch::run,
    /// Replace objects with the manifests in files
    Replace(replace::ReplaceArgs) => replace::run,
    /// Change images, environment variables, resources and more
    Set(set::SetArgs) => set::run,
    /// Set the number of replicas
    Scale(scale::ScaleArgs) => scale::run,
    /// Scale a workload automatically with its load, between a minimum and a maximum
    Autoscale(autoscale::AutoscaleArgs) => autoscale::run,
    /// Set and remove labels
    Label(label::LabelArgs) => label::run,
    /// Set and remove annotations
    Annotate(annotate::AnnotateArgs) => annotate::run,
    /// Watch and control rollouts
    Rollout(rollout::RolloutArgs) => rollout::run,

    // The following group has the verbs that observe and explain the cluster.
    /// Show what an apply would change
    Diff(diff::DiffArgs) => diff::run,
    /// Wait until objects reach a condition
    Wait(wait::WaitArgs) => wait::run,
    /// Show events
    Events(events::EventsArgs) => events::run,
    /// Show the CPU and memory usage, or the traffic of routes
    Top(top::TopArgs) => top::run,
    /// Explain a pod's node, a connection's policies or a request's route
    Why(why::WhyArgs) => why::run,
    /// Follow an object from its creation to its traffic; find what fails
    Trace(trace::TraceArgs) => trace::run,
    /// Open the cluster's dashboard in a browser
    Dashboard(dashboard::DashboardArgs) => dashboard::run,
    /// Work with the built-in ingress controller
    Ingress(ingress::IngressArgs) => ingress::run,
    /// Switch the service mesh on or off, and see its traffic
    Mesh(mesh::MeshArgs) => mesh::run,
    /// Describe the fields of a resource type
    Explain(explain::ExplainArgs) => explain::run,

    // The following group has the verbs for nodes, images, volumes and Services.
    /// Stop scheduling new pods on a node
    Cordon(cordon::CordonArgs) => cordon::cordon,
    /// Allow new pods to be scheduled on a node again
    Uncordon(cordon::CordonArgs) => cordon::uncordon,
    /// Cordon a node and evict its pods, for maintenance
    Drain(drain::DrainArgs) => drain::run,
    /// Set and remove taints of nodes
    Taint(taint::TaintArgs) => taint::run,
    /// Build, load, list and remove images
    Image(image::ImageArgs) => image::run,
    /// List, export, import and move volumes
    Volume(volume::VolumeArgs) => volume::run,
    /// List services and print their URLs
    Service(service::ServiceArgs) => service::run,

    // The following group has the verbs for the whole cluster, and for `skiffctl` itself.
    /// Check permissions, and show who you are
    Auth(auth::AuthArgs) => auth::run,
    /// Approve or deny certificate signing requests
    Certificate(certificate::CertificateArgs) => certificate::run,
    /// Read and change the kubeconfig
    Config(config::ConfigArgs) => config::run,
    /// Show the cluster's addresses
    ClusterInfo(cluster_info::ClusterInfoArgs) => cluster_info::run,
    /// List the resource types that the server supports
    ApiResources(api_resources::ApiResourcesArgs) => api_resources::run,
    /// List the API versions that the server supports
    ApiVersions(api_resources::ApiVersionsArgs) => api_resources::print_api_versions,
    /// Serve the API on a local port, with your credentials
    Proxy(proxy::ProxyArgs) => proxy::run,
    /// Print the objects that a directory's kustomization.yaml produces
    Kustomize(kustomize::KustomizeArgs) => kustomize::run,
    /// Show the flags that all verbs take
    Options(options::ListGlobalFlagsArgs) => options::run,
    /// Print a script that makes your shell complete verbs and names
    Completion(completion::CompletionArgs) => completion::run,
    /// Print the completions for a partial command line
    #[command(name = "__complete", hide = true)]
    Complete(completion::CompleteArgs) => completion::print_completions,
    /// Show the versions of client and server
    Version(version::VersionArgs) => version::run,
}
