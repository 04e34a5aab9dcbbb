# The objects that `create` and `try` start from, by resource. Pods fit only the nodes of their own scene.

nodes:
  metadata: {labels: {scene: $ns, kubernetes.io/hostname: $name, topology.kubernetes.io/zone: a, topology.kubernetes.io/region: r}}
  spec: {taints: [{key: scene, effect: NoSchedule}]}
  status:
    capacity: {cpu: "4", memory: 8Gi, pods: "110"}
    allocatable: {cpu: "4", memory: 8Gi, pods: "110"}
    conditions: [{type: Ready, status: "True", reason: KubeletReady}]
pods: &pod
  metadata: {labels: {app: $name}}
  spec: &spec
    nodeSelector: {scene: $ns}
    tolerations: [{key: scene, operator: Exists}]
    containers: [{name: c, image: "app:1"}]
podtemplates: {template: *pod}
deployments: &workload {spec: {selector: {matchLabels: {app: $name}}, template: *pod}}
replicasets: *workload
daemonsets: *workload
replicationcontrollers: {spec: {template: *pod}}
statefulsets: {spec: {serviceName: $name, selector: {matchLabels: {app: $name}}, template: *pod}}
jobs: &job {spec: {template: {spec: {<<: *spec, restartPolicy: Never, containers: [{name: c, image: "app:exit-0"}]}}}}
cronjobs: {spec: {schedule: "0 0 29 2 *", jobTemplate: *job}}
services: {spec: {selector: {app: $name}, ports: [{name: http, port: 80}]}}
ingresses: {spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
poddisruptionbudgets: {spec: {selector: {matchLabels: {app: $name}}}}
persistentvolumeclaims: {spec: {storageClassName: $ns, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
persistentvolumes:
  metadata: {labels: {scene: $ns}}
  spec: {storageClassName: $ns, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /nowhere}}
rolebindings: {roleRef: {kind: Role, name: $name}, subjects: [{kind: User, name: $ns}]}
clusterrolebindings: {roleRef: {kind: ClusterRole, name: $name}, subjects: [{kind: User, name: $ns}]}
certificatesigningrequests:
  spec: {signerName: kubernetes.io/kube-apiserver-client, usages: [client auth], request: [-subj, /CN=jane]}
# Steps call this kind `things`.
customresourcedefinitions:
  metadata: {name: things.$ns.example}
  spec:
    group: $ns.example
    scope: Namespaced
    names: {plural: things, kind: Thing}
    versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
validatingadmissionpolicies:
  spec:
    matchConstraints:
      namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: $ns}}
      resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [configmaps], operations: [CREATE, UPDATE]}]
validatingadmissionpolicybindings: {spec: {policyName: $name, validationActions: [Deny]}}
