//! The `reason` values in Events, conditions and container states. This module has the values that
//! Skiff's diagnosis looks for, as in `skiffctl trace`.
//!
//! Stored objects, kubelets and users' scripts use these words too, so they must never change.
//! [`messages`](crate::messages) has the same role for the messages that accompany the reasons.

// The values of a pod's `status.reason`.

/// The node has evicted the pod because of the pod's use of memory or disk space.
pub const EVICTED: &str = "Evicted";
/// The node has stopped the pod to make room for a critical pod.
pub const PREEMPTING: &str = "Preempting";
/// The pod was stopped because its machine shut down.
pub const TERMINATED: &str = "Terminated";
/// The node rejects the pod because the node is shutting down.
pub const NODE_SHUTDOWN: &str = "NodeShutdown";
/// The pod sets a sysctl that the node does not allow.
pub const SYSCTL_FORBIDDEN: &str = "SysctlForbidden";
/// A pod or Job has run for longer than its `activeDeadlineSeconds`.
pub const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";

// The reasons why a container is waiting or has terminated.

/// The container is waiting to be created, which is part of a normal start.
pub const CONTAINER_CREATING: &str = "ContainerCreating";
/// The container is waiting during the normal start of a pod that has init containers.
pub const POD_INITIALIZING: &str = "PodInitializing";
/// The container has exited, and is waiting for its back-off to end before it is restarted.
pub const CRASH_LOOP_BACK_OFF: &str = "CrashLoopBackOff";
/// The container runtime could not start the container's process.
pub const START_ERROR: &str = "StartError";
/// The kernel has killed the container because it ran out of memory.
pub const OOM_KILLED: &str = "OOMKilled";
/// The image's name is malformed.
pub const INVALID_IMAGE_NAME: &str = "InvalidImageName";
/// The container runtime could not report whether it has the image.
pub const IMAGE_INSPECT_ERROR: &str = "ImageInspectError";
/// The node does not have the image, and `imagePullPolicy: Never` forbids pulling it.
pub const ERR_IMAGE_NEVER_PULL: &str = "ErrImageNeverPull";
/// The node has failed to pull the container's image.
pub const ERR_IMAGE_PULL: &str = "ErrImagePull";
/// An image pull has failed, and the node is waiting before it tries again.
pub const IMAGE_PULL_BACK_OFF: &str = "ImagePullBackOff";

// The reasons in the Events and conditions of pods.

/// The node is pulling a container's image.
pub const PULLING: &str = "Pulling";
/// The node has pulled a container's image, or already had it.
pub const PULLED: &str = "Pulled";
/// The pull from the registry has failed, so a node's copy of the image is used instead.
pub const REGISTRY_FAILED: &str = "RegistryFailed";
/// The node has failed to pull an image, or to create or start a container.
pub const FAILED: &str = "Failed";
/// A container has started.
pub const STARTED: &str = "Started";
/// The node is stopping a container.
pub const KILLING: &str = "Killing";
/// A container has failed a probe.
pub const UNHEALTHY: &str = "Unhealthy";
/// The `postStart` hook has failed.
pub const FAILED_POST_START_HOOK: &str = "FailedPostStartHook";
/// The node cannot stop a container.
pub const FAILED_KILL_POD: &str = "FailedKillPod";
/// The node could not create the pod's sandbox or set up the pod's network.
pub const FAILED_CREATE_POD_SANDBOX: &str = "FailedCreatePodSandBox";
/// The node could not create the pod's cgroup.
pub const FAILED_CREATE_POD_CONTAINER: &str = "FailedCreatePodContainer";
/// The node could not prepare or mount a volume of the pod.
pub const FAILED_MOUNT: &str = "FailedMount";
/// The node could not unmount or release a volume of the pod.
pub const FAILED_UNMOUNT: &str = "FailedUnmount";
/// A volume cannot be attached to the node.
pub const FAILED_ATTACH_VOLUME: &str = "FailedAttachVolume";
/// A volume has been attached to the node.
pub const SUCCESSFUL_ATTACH_VOLUME: &str = "SuccessfulAttachVolume";
/// A readiness gate keeps the pod from being ready.
pub const READINESS_GATES_NOT_READY: &str = "ReadinessGatesNotReady";

// The reasons in the Events and conditions of workloads, such as Deployments and CronJobs.

/// A controller has created a pod, claim or Job.
pub const SUCCESSFUL_CREATE: &str = "SuccessfulCreate";
/// A controller cannot create a pod, claim or Job.
pub const FAILED_CREATE: &str = "FailedCreate";
/// A Deployment cannot create its ReplicaSet.
pub const REPLICA_SET_CREATE_ERROR: &str = "ReplicaSetCreateError";
/// A Deployment's rollout has made no progress for `progressDeadlineSeconds`.
pub const PROGRESS_DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";
/// A CronJob skips a run because its previous Job is still running.
pub const JOB_ALREADY_ACTIVE: &str = "JobAlreadyActive";
/// A CronJob could not start a Job within `startingDeadlineSeconds` after the scheduled time.
pub const MISS_SCHEDULE: &str = "MissSchedule";
/// A CronJob's schedule can be parsed, but it matches no time in the coming years.
pub const INVALID_SCHEDULE: &str = "InvalidSchedule";
/// A CronJob's schedule is malformed.
pub const UNPARSEABLE_SCHEDULE: &str = "UnparseableSchedule";
/// A CronJob owns a Job that it did not start.
pub const UNEXPECTED_JOB: &str = "UnexpectedJob";

// The reasons in the Events and conditions of claims, disruption budgets and autoscalers.

/// A PersistentVolumeClaim cannot be bound to a volume.
pub const FAILED_BINDING: &str = "FailedBinding";
/// A PersistentVolumeClaim will be bound to a volume only when a pod uses the claim.
pub const WAIT_FOR_FIRST_CONSUMER: &str = "WaitForFirstConsumer";
/// The controller cannot count the pods of a PodDisruptionBudget.
pub const SYNC_FAILED: &str = "SyncFailed";
/// Several autoscalers select the same pods.
pub const AMBIGUOUS_SELECTOR: &str = "AmbiguousSelector";
/// An autoscaler is inactive, because its target is scaled to zero replicas.
pub const SCALING_DISABLED: &str = "ScalingDisabled";
/// The load would require more replicas than the autoscaler's `maxReplicas` allows.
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

// The reasons in the Events and conditions of Ingresses, Gateways and routes.

/// The gateway cannot listen on a port on some nodes.
pub const PORT_UNAVAILABLE: &str = "PortUnavailable";
/// Two Ingresses claim the same host and path.
pub const PATH_CONFLICT: &str = "PathConflict";
/// The gateway ignores an annotation, so the annotation has no effect.
pub const ANNOTATION_IGNORED: &str = "AnnotationIgnored";
/// An annotation has a value that the gateway cannot use.
pub const INVALID_ANNOTATION: &str = "InvalidAnnotation";
/// A listener's certificate is unusable.
pub const INVALID_CERTIFICATE_REF: &str = "InvalidCertificateRef";
/// A reference to another namespace lacks a ReferenceGrant.
pub const REF_NOT_PERMITTED: &str = "RefNotPermitted";
/// A route's `parentRef` specifies a name or port number that matches no listener or port of the
/// parent.
pub const NO_MATCHING_PARENT: &str = "NoMatchingParent";
/// No listener serves a route's hostnames.
pub const NO_MATCHING_LISTENER_HOSTNAME: &str = "NoMatchingListenerHostname";
/// No listener allows a route's kind or namespace.
pub const NOT_ALLOWED_BY_LISTENERS: &str = "NotAllowedByListeners";
