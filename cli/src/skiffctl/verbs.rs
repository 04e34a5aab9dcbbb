//! Table of all verbs: its name, its flags, and the function that runs it.
//!
//! To add a verb, write its file in one of the groups, add a line here, and give it a group and
//! examples in `help/skiffctl.txt`.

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

/// Result of a verb: nothing, or the exit code of a command that it ran.
pub(super) trait Outcome {
    fn code(self) -> ExitCode;
}

impl Outcome for () {
    fn code(self) -> ExitCode {
        ExitCode::SUCCESS
    }
}

impl Outcome for ExitCode {
    fn code(self) -> ExitCode {
        self
    }
}

macro_rules! verbs {
    ($($(#[$attribute:meta])* $name:ident($args:ty) => $run:path,)*) => {
        /// The verbs.
        #[derive(Debug, clap::Subcommand)]
        pub(super) enum Command {
            $($(#[$attribute])* $name($args),)*
        }

        impl Command {
            /// Runs the verb.
            pub(super) async fn run(self, session: &Session) -> anyhow::Result<ExitCode> {
                match self {
                    // Boxed: one verb's state is large, and only one is needed.
                    $(Self::$name(args) => Box::pin($run(session, args)).await.map(Outcome::code),)*
                }
            }
        }
    };
}

verbs! {
    // The first steps.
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

    // Pods.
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
    /// Debug a pod or a node with a container beside it
    Debug(debug::DebugArgs) => debug::run,

    // Changes.
    /// Edit objects in your editor
    Edit(edit::EditArgs) => edit::run,
    /// Change fields of an object
    Patch(patch::PatchArgs) => patch::run,
    /// Replace objects by those in files
    Replace(replace::ReplaceArgs) => replace::run,
    /// Change images, variables, resources and more
    Set(set::SetArgs) => set::run,
    /// Set the number of replicas
    Scale(scale::ScaleArgs) => scale::run,
    /// Scale a workload with its load, between two limits
    Autoscale(autoscale::AutoscaleArgs) => autoscale::run,
    /// Set and remove labels
    Label(label::LabelArgs) => label::run,
    /// Set and remove annotations
    Annotate(annotate::AnnotateArgs) => annotate::run,
    /// Watch and control rollouts
    Rollout(rollout::RolloutArgs) => rollout::run,

    // Watching.
    /// Show what an apply would change
    Diff(diff::DiffArgs) => diff::run,
    /// Wait for a condition of objects
    Wait(wait::WaitArgs) => wait::run,
    /// Show events
    Events(events::EventsArgs) => events::run,
    /// Show the use of CPU and memory, or the traffic of routes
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
    /// Describe the fields of a type
    Explain(explain::ExplainArgs) => explain::run,

    // Nodes and images.
    /// Keep new pods away from a node
    Cordon(cordon::CordonArgs) => cordon::cordon,
    /// Let new pods onto a node again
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

    // The cluster and this program.
    /// Check permissions, and show who you are
    Auth(auth::AuthArgs) => auth::run,
    /// Approve or deny requests for certificates
    Certificate(certificate::CertificateArgs) => certificate::run,
    /// Read and change the kubeconfig
    Config(config::ConfigArgs) => config::run,
    /// Show the cluster's addresses
    ClusterInfo(cluster_info::ClusterInfoArgs) => cluster_info::run,
    /// Show the types that the server knows
    ApiResources(api_resources::ApiResourcesArgs) => api_resources::run,
    /// Show the API versions that the server knows
    ApiVersions(api_resources::ApiVersionsArgs) => api_resources::print_api_versions,
    /// Serve the API on a local port, with your credentials
    Proxy(proxy::ProxyArgs) => proxy::run,
    /// Print the objects of a directory with a kustomization.yaml
    Kustomize(kustomize::KustomizeArgs) => kustomize::run,
    /// Show the flags that all verbs take
    Options(options::OptionsArgs) => options::run,
    /// Print a script that makes your shell complete verbs and names
    Completion(completion::CompletionArgs) => completion::run,
    /// Print completions of a line
    #[command(name = "__complete", hide = true)]
    Complete(completion::CompleteArgs) => completion::print_completions,
    /// Show the versions of client and server
    Version(version::VersionArgs) => version::run,
}
