# Controllers, the scheduler, and the objects that act on workloads.
cores-for-millicores:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/pods/pod-insufficient-cpu.md
  container: {resources: {requests: {cpu: "500"}}}
  cause: Insufficient cpu
  remedy: 500m
quota-needs-requests:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/deployments/deployment-exceeded-quota.md
  objects: [{apiVersion: v1, kind: ResourceQuota, metadata: {name: q}, spec: {hard: {requests.cpu: "1"}}}]
  spec: {replicas: 0}
  then: ["wait quota/q --for=jsonpath={.status.used}", scale deploy/app --replicas=1]
  ask: why deploy/app
  cause: must specify
  remedy: Set these requests
quota-without-surge:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/deployments/deployment-exceeded-quota.md
  container: {}
  then:
    - rollout status deploy/app
    - create quota q --hard=pods=1
    - wait quota/q --for=jsonpath={.status.used.pods}=1
    - rollout restart deploy/app
  cause: exceeded quota
  remedy: maxSurge
request-above-default-limit:
  source: https://github.com/hashicorp/terraform-provider-kubernetes/pull/783
  objects: [{apiVersion: v1, kind: LimitRange, metadata: {name: l}, spec: {limits: [{type: Container, default: {memory: 256M}}]}}]
  container: {resources: {requests: {memory: 256Mi}}}
  cause: must be less
  remedy: LimitRange
restricted-namespace:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/security/psa-restricted-privilege-escalation.md
  spec: {replicas: 0}
  then: [label namespace restricted-namespace pod-security.kubernetes.io/enforce=restricted, scale deploy/app --replicas=1]
  cause: PodSecurity
  remedy: Change these fields
broken-rollout:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/deployments/deployment-new-replicaset-imagepull.md
  container: {}
  then: [rollout status deploy/app, "set image deploy/app main=skiff-example/absent:v2"]
  cause: 1 pod of an earlier revision still serving
  remedy: rollout undo
  never: [0 of 1 pod ready]
autoscaler-without-requests:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/autoscaling/hpa-missing-resource-requests.md
  objects:
    - apiVersion: autoscaling/v1
      kind: HorizontalPodAutoscaler
      metadata: {name: app}
      spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: app}}
  container: {}
  cause: no cpu request
  remedy: resources.requests.cpu in each container of deployment/app
budget-blocks-drain:
  source: https://github.com/vellankikoti/troubleshoot-kubernetes-like-a-pro/blob/HEAD/scenarios/pod-disruption-budget-violations/description.md
  container: {}
  then: [create pdb app --selector=app=app --min-available=1]
  cause: allows no eviction
  remedy: maxUnavailable
  spared: true
forgotten-finalizer:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/pods/pod-stuck-terminating.md
  objects:
    - {apiVersion: v1, kind: Pod, metadata: {name: app, finalizers: [example.com/hold]}, spec: {containers: [{}]}}
  then: [delete pod app --wait=false]
  ask: why app
  cause: waits for the finalizer example.com/hold
  remedy: metadata.finalizers
job-with-sidecar:
  source: https://github.com/chainloop-dev/chainloop/issues/309
  objects:
    - apiVersion: batch/v1
      kind: Job
      metadata: {name: app}
      spec: {template: {spec: {restartPolicy: Never, containers: [{command: ["true"]}, {name: proxy}]}}}
  ask: trace job/app
  cause: proxy keeps the Job from ending
  remedy: initContainers
job-past-deadline:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/jobs/job-deadlineexceeded.md
  objects:
    - apiVersion: batch/v1
      kind: Job
      metadata: {name: app}
      spec: {activeDeadlineSeconds: 1, template: &once {spec: {restartPolicy: Never, containers: [{}]}}}
  ask: trace job/app
  cause: deadline
  remedy: activeDeadlineSeconds
  never: [backoffLimit]
suspended-cron-job:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/cronjobs/cronjob-suspended.md
  objects:
    - apiVersion: batch/v1
      kind: CronJob
      metadata: {name: app}
      spec: {suspend: true, schedule: "* * * * *", jobTemplate: {spec: {template: *once}}}
  ask: why cronjob/app
  cause: Suspended
  remedy: spec.suspend
daemon-set-without-nodes:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/daemonsets/daemonset-nodeselector-no-match.md
  objects:
    - apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: app}
      spec:
        selector: {matchLabels: {app: app}}
        template: {metadata: {labels: {app: app}}, spec: {nodeSelector: {disk: ssd}, containers: [{}]}}
  ask: trace ds/app
  cause: No node is eligible
  remedy: nodeSelector
stateful-set-without-service:
  source: https://github.com/devopsaitoolkit/kubernetes-troubleshooting/blob/main/docs/errors/statefulsets/statefulset-headless-service-missing.md
  objects:
    - apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: app}
      spec:
        serviceName: peers
        selector: {matchLabels: {app: app}}
        template: {metadata: {labels: {app: app}}, spec: {containers: [{image: "skiff-example/absent:v1"}]}}
  ask: trace sts/app
  cause: Service peers
  remedy: "clusterIP: None"
stateful-set-keeps-broken-pod:
  source: https://github.com/kubernetes/kubernetes/issues/67250
  # Without the init container, which runs, the controller would replace the pod.
  objects:
    - apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: app}
      spec:
        selector: {matchLabels: {app: app}}
        template:
          metadata: {labels: {app: app}}
          spec: {initContainers: [{name: init, command: ["true"]}], containers: [{image: "skiff-example/absent:v1"}]}
  then: [wait --for=condition=Initialized pod/app-0, "set image sts/app main=skiff-example/busybox:latest"]
  ask: trace sts/app
  cause: absent:v1
  remedy: delete pod/app-0
