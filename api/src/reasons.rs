//! Reasons of Events, conditions and states that one component writes and the diagnosis reads.
//!
//! Older agents, kubelets and users' scripts have these words too, so they never change.
//! [`messages`](crate::messages) does the same for the texts beside them.

// A pod's `status.reason`.

/// The node has ended the pod for its use of memory or disk.
pub const EVICTED: &str = "Evicted";
/// The node has ended the pod for a critical one.
pub const PREEMPTING: &str = "Preempting";
/// The pod's machine has shut down.
pub const TERMINATED: &str = "Terminated";
/// The node refuses the pod because it shuts down.
pub const NODE_SHUTDOWN: &str = "NodeShutdown";
/// The node does not allow a sysctl of the pod.
pub const SYSCTL_FORBIDDEN: &str = "SysctlForbidden";
/// A pod or Job has outlasted `activeDeadlineSeconds`.
pub const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";

// States of containers.

/// A normal start.
pub const CONTAINER_CREATING: &str = "ContainerCreating";
/// A normal start in a pod with init containers.
pub const POD_INITIALIZING: &str = "PodInitializing";
/// The container has ended, and waits for its restart.
pub const CRASH_LOOP_BACK_OFF: &str = "CrashLoopBackOff";
/// The runtime could not start the process.
pub const START_ERROR: &str = "StartError";
/// The kernel has ended the container for lack of memory.
pub const OOM_KILLED: &str = "OOMKilled";
/// The image's name is malformed.
pub const INVALID_IMAGE_NAME: &str = "InvalidImageName";
/// The runtime does not say whether it has the image.
pub const IMAGE_INSPECT_ERROR: &str = "ImageInspectError";
/// The image needs a pull, which the policy forbids.
pub const ERR_IMAGE_NEVER_PULL: &str = "ErrImageNeverPull";
/// The pull has failed.
pub const ERR_IMAGE_PULL: &str = "ErrImagePull";
/// The pull waits for its next attempt.
pub const IMAGE_PULL_BACK_OFF: &str = "ImagePullBackOff";

// Events and conditions of pods.

/// A pull is under way.
pub const PULLING: &str = "Pulling";
/// The node has the image.
pub const PULLED: &str = "Pulled";
/// A node's image stands in for the registry's.
pub const REGISTRY_FAILED: &str = "RegistryFailed";
/// A pull, or the creation or start of a container, has failed.
pub const FAILED: &str = "Failed";
/// A container has started.
pub const STARTED: &str = "Started";
/// The node stops a container.
pub const KILLING: &str = "Killing";
/// A probe has not passed.
pub const UNHEALTHY: &str = "Unhealthy";
/// The `postStart` hook has failed.
pub const FAILED_POST_START_HOOK: &str = "FailedPostStartHook";
/// The node cannot stop a container.
pub const FAILED_KILL_POD: &str = "FailedKillPod";
/// The pod lacks its sandbox or network.
pub const FAILED_CREATE_POD_SANDBOX: &str = "FailedCreatePodSandBox";
/// The pod lacks its cgroup.
pub const FAILED_CREATE_POD_CONTAINER: &str = "FailedCreatePodContainer";
/// A volume cannot be prepared.
pub const FAILED_MOUNT: &str = "FailedMount";
/// A volume cannot be released.
pub const FAILED_UNMOUNT: &str = "FailedUnmount";
/// A volume cannot be attached to the node.
pub const FAILED_ATTACH_VOLUME: &str = "FailedAttachVolume";
/// A volume has been attached to the node.
pub const SUCCESSFUL_ATTACH_VOLUME: &str = "SuccessfulAttachVolume";
/// A readiness gate keeps the pod from being ready.
pub const READINESS_GATES_NOT_READY: &str = "ReadinessGatesNotReady";

// Workloads.

/// A controller has created a pod, claim or Job.
pub const SUCCESSFUL_CREATE: &str = "SuccessfulCreate";
/// A controller cannot create a pod, claim or Job.
pub const FAILED_CREATE: &str = "FailedCreate";
/// A Deployment cannot create its ReplicaSet.
pub const REPLICA_SET_CREATE_ERROR: &str = "ReplicaSetCreateError";
/// A rollout has outlasted `progressDeadlineSeconds`.
pub const PROGRESS_DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";
/// A CronJob skips a run because the last one continues.
pub const JOB_ALREADY_ACTIVE: &str = "JobAlreadyActive";
/// A CronJob has missed `startingDeadlineSeconds`.
pub const MISS_SCHEDULE: &str = "MissSchedule";
/// A CronJob's schedule names no time.
pub const INVALID_SCHEDULE: &str = "InvalidSchedule";
/// A CronJob's schedule is malformed.
pub const UNPARSEABLE_SCHEDULE: &str = "UnparseableSchedule";
/// A CronJob owns a Job that it did not start.
pub const UNEXPECTED_JOB: &str = "UnexpectedJob";

// Claims, disruption budgets and autoscalers.

/// A claim gets no volume.
pub const FAILED_BINDING: &str = "FailedBinding";
/// A claim gets its volume when a pod uses it.
pub const WAIT_FOR_FIRST_CONSUMER: &str = "WaitForFirstConsumer";
/// A budget's pods cannot be counted.
pub const SYNC_FAILED: &str = "SyncFailed";
/// Several autoscalers select the same pods.
pub const AMBIGUOUS_SELECTOR: &str = "AmbiguousSelector";
/// An autoscaler's target has no replicas.
pub const SCALING_DISABLED: &str = "ScalingDisabled";
/// The load calls for more than `maxReplicas`.
pub const TOO_MANY_REPLICAS: &str = "TooManyReplicas";
/// A metric of type `Resource` is unavailable.
pub const FAILED_GET_RESOURCE_METRIC: &str = "FailedGetResourceMetric";
/// A metric of type `ContainerResource` is unavailable.
pub const FAILED_GET_CONTAINER_RESOURCE_METRIC: &str = "FailedGetContainerResourceMetric";
/// A metric of type `Pods` is unavailable.
pub const FAILED_GET_PODS_METRIC: &str = "FailedGetPodsMetric";
/// A metric of type `Object` is unavailable.
pub const FAILED_GET_OBJECT_METRIC: &str = "FailedGetObjectMetric";
/// A metric of type `External` is unavailable.
pub const FAILED_GET_EXTERNAL_METRIC: &str = "FailedGetExternalMetric";

// Ingresses, Gateways and routes.

/// The gateway cannot have a port on some nodes.
pub const PORT_UNAVAILABLE: &str = "PortUnavailable";
/// Two Ingresses claim the same host and path.
pub const PATH_CONFLICT: &str = "PathConflict";
/// An annotation has no effect.
pub const ANNOTATION_IGNORED: &str = "AnnotationIgnored";
/// An annotation has an unusable value.
pub const INVALID_ANNOTATION: &str = "InvalidAnnotation";
/// A listener's certificate is unusable.
pub const INVALID_CERTIFICATE_REF: &str = "InvalidCertificateRef";
/// A reference to another namespace lacks a ReferenceGrant.
pub const REF_NOT_PERMITTED: &str = "RefNotPermitted";
/// No listener or port has the name or number in a `parentRef`.
pub const NO_MATCHING_PARENT: &str = "NoMatchingParent";
/// No listener serves a route's hostnames.
pub const NO_MATCHING_LISTENER_HOSTNAME: &str = "NoMatchingListenerHostname";
/// No listener allows a route's kind or namespace.
pub const NOT_ALLOWED_BY_LISTENERS: &str = "NotAllowedByListeners";
