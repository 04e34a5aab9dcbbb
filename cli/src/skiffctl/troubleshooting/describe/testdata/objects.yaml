# The objects that tests.rs describes. pages.txt has their descriptions, in the same order.
#
# Each time is midnight (UTC) on one of the first nine days of January 2020. An object has no time
# that its description shows as an age.

apiVersion: v1
kind: Pod
metadata:
  name: web-1
  namespace: shop
  uid: pod
  labels: {app: web, tier: front}
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: "{}"
    note: "two\nlines\n"
    short: 日本語
  ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: web-new, uid: new, controller: true}]
spec:
  fieldOfANewerServer: 1
  priority: 7
  priorityClassName: high
  runtimeClassName: fast
  serviceAccountName: robot
  nodeName: node-1
  nodeSelector: {disk: ssd}
  securityContext: {seccompProfile: {type: RuntimeDefault}}
  readinessGates: [{conditionType: Ready}, {conditionType: example.com/gate}]
  resources: {limits: {memory: 1Gi}}
  initContainers:
  - name: sidecar
    image: proxy
    restartPolicy: Always
    resources: {requests: {cpu: 50m}}
    startupProbe: {grpc: {port: 9, service: health}}
    livenessProbe: {tcpSocket: {port: admin}}
  containers:
  - name: main
    image: "web:1"
    command: [sh, -c]
    args: ["first\nsecond"]
    ports: [{containerPort: 80, hostPort: 8080}, {containerPort: 53, protocol: UDP}]
    securityContext: {seccompProfile: {type: Localhost, localhostProfile: web.json}}
    resources: {limits: {cpu: "1"}, requests: {cpu: 100m, memory: 64Mi}}
    livenessProbe: {exec: {command: [cat, /ok]}, initialDelaySeconds: 2, timeoutSeconds: 3, periodSeconds: 4}
    readinessProbe: {httpGet: {scheme: HTTPS, host: h, port: 80, path: /ready}, successThreshold: 5, failureThreshold: 6}
    envFrom: [{configMapRef: {name: settings}, prefix: A_}, {secretRef: {name: keys, optional: true}}]
    env:
    - {name: PLAIN, value: "one\ntwo"}
    - {name: EMPTY}
    - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
    - {name: APP, valueFrom: {fieldRef: {fieldPath: "metadata.labels['app']"}}}
    - {name: SHORT, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['short']"}}}
    - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
    - {name: HOST, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
    - {name: HOSTS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
    - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
    - {name: CPU, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}
    - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory}}}
    - {name: KEY, valueFrom: {secretKeyRef: {name: keys, key: k}}}
    - {name: MODE, valueFrom: {configMapKeyRef: {name: settings, key: m, optional: true}}}
    volumeMounts: [{name: host, mountPath: /z, readOnly: true}, {name: data, mountPath: /a, subPath: part}]
    volumeDevices: [{name: data, devicePath: /dev/data}]
  ephemeralContainers: [{name: debugger, image: tools, ports: [{containerPort: 1}]}]
  volumes:
  - {name: host, hostPath: {path: /srv, type: Directory}}
  - {name: scratch, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  - {name: plain, emptyDir: {}}
  - {name: data, persistentVolumeClaim: {claimName: data, readOnly: true}}
  - {name: share, nfs: {server: files, path: /share}}
  - {name: model, image: {reference: "model:1", pullPolicy: Never}}
  - {name: keys, secret: {secretName: keys, optional: true}}
  - {name: settings, configMap: {name: settings}}
  - name: facts
    downwardAPI:
      items: [{path: name, fieldRef: {fieldPath: metadata.name}}, {path: cpu, resourceFieldRef: {resource: limits.cpu}}]
  - name: mixed
    projected:
      sources:
      - secret: {name: keys}
      - configMap: {name: settings, optional: true}
      - downwardAPI: {}
      - serviceAccountToken: {path: token, expirationSeconds: 600}
  - {name: inline, csi: {driver: d, fsType: ext4, volumeAttributes: {a: b}}}
  - name: own
    ephemeral:
      volumeClaimTemplate:
        spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - {name: other, iscsi: {iqn: i, lun: 0, targetPortal: t}}
  tolerations:
  - {key: b, operator: Exists, effect: NoExecute, tolerationSeconds: 300}
  - {key: a, value: v}
  - {operator: Exists}
  topologySpreadConstraints:
  - {maxSkew: 2, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}}}
status:
  phase: Running
  reason: Slow
  message: "two\nlines\n"
  nominatedNodeName: node-2
  qosClass: Burstable
  startTime: "2020-01-01T00:00:00Z"
  hostIP: 192.0.2.1
  hostIPs: [{ip: 192.0.2.1}]
  podIP: 10.0.0.1
  podIPs: [{ip: 10.0.0.1}, {ip: "fd00::1"}]
  conditions: [{type: Ready, status: "True", lastProbeTime: null}]
  initContainerStatuses: [{name: sidecar, state: {waiting: {reason: PodInitializing}}}]
  containerStatuses:
  - name: main
    containerID: docker://1
    imageID: sha256:2
    ready: true
    restartCount: 3
    state: {running: {startedAt: "2020-01-04T00:00:00Z"}}
    lastState:
      terminated: {reason: Error, exitCode: 137, signal: 9, startedAt: "2020-01-02T00:00:00Z", finishedAt: "2020-01-03T00:00:00Z"}
---
apiVersion: v1
kind: Pod
metadata: {name: bare, namespace: shop, uid: bare}
spec: {containers: [{name: main, image: "web:1", resources: {requests: {memory: 128Mi, example.com/gpu: "1"}}}]}
status: {phase: Pending}
---
apiVersion: v1
kind: Node
metadata:
  name: node-1
  creationTimestamp: "2020-01-01T00:00:00Z"
  labels: {node-role.kubernetes.io/worker: "", kubernetes.io/role: edge}
spec:
  unschedulable: true
  podCIDR: 10.0.0.0/24
  podCIDRs: [10.0.0.0/24, "fd00::/64"]
  providerID: lab://1
  taints: [{key: a, value: v, effect: NoSchedule}, {key: b, effect: NoExecute}]
status:
  addresses: [{type: InternalIP, address: 192.0.2.1}]
  capacity: {cpu: "4", memory: 4Gi}
  allocatable: {cpu: "2", memory: 2Gi, pods: "110", hugepages-2Mi: "0", example.com/gpu: "2"}
  conditions:
  - {type: Ready, status: "True", lastHeartbeatTime: "2020-01-03T00:00:00Z", lastTransitionTime: "2020-01-02T00:00:00Z", reason: Fine, message: all is well}
  nodeInfo: {machineID: m, systemUUID: s, bootID: b, kernelVersion: k, osImage: i, operatingSystem: o, architecture: a, containerRuntimeVersion: r, kubeletVersion: l, kubeProxyVersion: p}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: node-1, namespace: kube-node-lease}
spec: {holderIdentity: node-1, renewTime: "2020-01-05T00:00:00.000000Z"}
---
apiVersion: v1
kind: Event
metadata: {name: repeated, namespace: shop}
involvedObject: {uid: pod}
type: Warning
reason: BackOff
message: "two\nlines\n"
count: 5
source: {component: kubelet}
---
apiVersion: v1
kind: Event
metadata: {name: series, namespace: shop}
involvedObject: {uid: pod}
type: Normal
reason: Scheduled
series: {count: 2}
reportingComponent: scheduler
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  type: LoadBalancer
  selector: {app: web, tier: front}
  ipFamilyPolicy: SingleStack
  ipFamilies: [IPv4]
  clusterIP: 10.96.0.1
  clusterIPs: [10.96.0.1]
  externalIPs: [192.0.2.2, 192.0.2.3]
  loadBalancerIP: 192.0.2.4
  loadBalancerSourceRanges: [192.0.2.0/24]
  sessionAffinity: None
  externalTrafficPolicy: Local
  internalTrafficPolicy: Cluster
  healthCheckNodePort: 30001
  ports: [{name: http, port: 80, targetPort: web, nodePort: 30000, protocol: TCP}, {port: 53, targetPort: 5353, protocol: UDP}]
status: {loadBalancer: {ingress: [{ip: 192.0.2.4, ipMode: VIP}, {hostname: shop.test}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web, namespace: shop}
ports: [{name: http, port: 8080}]
endpoints:
- {addresses: [10.0.0.9], conditions: {ready: false}}
- {addresses: [10.0.0.1, 10.0.0.2, 10.0.0.3, 10.0.0.4]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: web, namespace: shop}
subsets:
- {addresses: [{ip: 10.0.0.1}, {ip: 10.0.0.2}], ports: [{name: http, port: 80, protocol: TCP}, {port: 53, protocol: UDP}]}
- {notReadyAddresses: [{ip: 10.0.0.9}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, namespace: shop, annotations: {a: b}}
spec:
  ingressClassName: skiff
  defaultBackend: {resource: {apiGroup: example.com, kind: Bucket, name: files}}
  tls: [{secretName: keys, hosts: [shop.test]}, {hosts: [a.test, b.test]}]
  rules:
  - {host: shop.test, http: {paths: [{path: /日本, backend: {service: {name: web, port: {number: 80}}}}, {path: /a, backend: {service: {name: web, port: {name: http}}}}]}}
  - {}
status: {loadBalancer: {ingress: [{ip: 192.0.2.4}, {hostname: shop.test}]}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: open, namespace: shop, creationTimestamp: "2020-01-01T00:00:00Z"}
spec:
  podSelector: {matchExpressions: [{key: a, operator: NotIn, values: [c, b]}, {key: d, operator: Exists}]}
  policyTypes: [Ingress, Egress]
  ingress:
  - ports: [{port: http, protocol: TCP}, {port: 1, endPort: 9, protocol: UDP}, {protocol: SCTP}]
    from: [{namespaceSelector: {}, podSelector: {matchLabels: {app: web}}}]
  - {}
  egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16, 10.2.0.0/16]}}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: shop}
spec: {podSelector: {}, policyTypes: [Ingress]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop, uid: web, annotations: {deployment.kubernetes.io/revision: "2"}}
spec:
  replicas: 6
  minReadySeconds: 7
  selector: {matchLabels: {app: web}}
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 25%, maxSurge: 1}}
  template:
    metadata: {labels: {app: web}, annotations: {a: b}, creationTimestamp: null}
    spec:
      serviceAccountName: robot
      priorityClassName: high
      initContainers: [{name: setup, image: setup}]
      containers: [{name: main, image: "web:1", env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]}]
      volumes: [{name: plain, emptyDir: {}}]
status:
  updatedReplicas: 1
  replicas: 5
  availableReplicas: 2
  unavailableReplicas: 3
  conditions: [{type: Available, status: "False", reason: Few}]
---
apiVersion: apps/v1
kind: ReplicaSet
metadata:
  name: web-new
  namespace: shop
  uid: new
  annotations: {deployment.kubernetes.io/revision: "2"}
  ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: web, controller: true}]
spec: {replicas: 2, selector: {matchLabels: {app: web}}}
status: {replicas: 1, conditions: [{type: ReplicaFailure, status: "True", reason: Quota}]}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata:
  name: web-old
  namespace: shop
  uid: old
  annotations: {deployment.kubernetes.io/revision: "1"}
  ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: web}]
spec: {replicas: 0, selector: {matchLabels: {app: web}}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: web, namespace: shop, uid: controller}
spec: {replicas: 3, selector: {app: web}, template: {spec: {containers: [{name: main, image: "web:1"}]}}}
status: {replicas: 2, conditions: [{type: ReplicaFailure, status: "True", reason: Quota}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop, uid: db}
spec:
  replicas: 3
  selector: {matchLabels: {app: db}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1, maxUnavailable: 50%}}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data, annotations: {a: b}}
    spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - metadata: {name: bare}
status: {replicas: 2}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: logs, namespace: shop, uid: logs}
spec: {selector: {matchLabels: {app: logs}}, template: {spec: {nodeSelector: {a: b, c: d}}}}
status: {desiredNumberScheduled: 5, currentNumberScheduled: 4, updatedNumberScheduled: 3, numberAvailable: 2, numberMisscheduled: 1}
---
apiVersion: batch/v1
kind: Job
metadata: {name: report, namespace: shop}
spec: {parallelism: 2, completions: 9, completionMode: Indexed, backoffLimit: 6, ttlSecondsAfterFinished: 60, activeDeadlineSeconds: 30}
status: {startTime: "2020-01-01T00:00:00Z", completionTime: "2020-01-02T00:00:00Z", active: 4, ready: 3, succeeded: 2, failed: 1, completedIndexes: 0-1}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report, namespace: shop}
spec:
  schedule: "@daily"
  timeZone: UTC
  concurrencyPolicy: Forbid
  suspend: true
  successfulJobsHistoryLimit: 3
  startingDeadlineSeconds: 10
  jobTemplate: {spec: {parallelism: 2, activeDeadlineSeconds: 30}}
status: {lastScheduleTime: "2020-01-01T00:00:00Z", active: [{name: a}, {name: b}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web, namespace: shop}
spec: {minAvailable: 50%, selector: {matchLabels: {app: web}}}
status: {disruptionsAllowed: 1, currentHealthy: 3, desiredHealthy: 2, expectedPods: 4}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web, namespace: shop}
spec:
  scaleTargetRef: {kind: Deployment, name: web}
  minReplicas: 1
  maxReplicas: 9
  metrics:
  - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 80}}}
  - {type: ContainerResource, containerResource: {name: memory, container: main, target: {type: AverageValue, averageValue: 1Gi}}}
  - {type: Pods, pods: {metric: {name: requests}, target: {type: AverageValue, averageValue: "10"}}}
  - {type: Object, object: {metric: {name: hits}, target: {type: Value, value: 2k}}}
  - {type: External, external: {metric: {name: queue}, target: {type: Value, value: "30"}}}
  behavior:
    scaleUp: {stabilizationWindowSeconds: 0, policies: [{type: Pods, value: 4, periodSeconds: 15}]}
    scaleDown: {selectPolicy: Min, policies: [{type: Percent, value: 100, periodSeconds: 60}]}
status:
  currentReplicas: 2
  desiredReplicas: 3
  currentMetrics:
  - {type: Resource, resource: {name: cpu, current: {averageUtilization: 40, averageValue: 40m}}}
  - {type: ContainerResource, containerResource: {name: memory, container: main, current: {averageValue: 5Mi}}}
  - {type: ""}
  - {type: Object, object: {metric: {name: hits}, current: {value: 1k}}}
  conditions: [{type: AbleToScale, status: "True", reason: Ready, message: all is well}]
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {name: other-version, namespace: shop}
spec: {scaleTargetRef: {kind: Deployment, name: web}, maxReplicas: 9, targetCPUUtilizationPercentage: 80}
status: {currentReplicas: 2, desiredReplicas: 3}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop, finalizers: [a, b]}
spec: {storageClassName: local, volumeName: disk, volumeMode: Filesystem, dataSource: {kind: PersistentVolumeClaim, name: original}}
status:
  phase: Bound
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce, ReadOnlyMany, ReadWriteMany, ReadWriteOncePod]
  conditions: [{type: Resizing, status: "True", lastTransitionTime: "2020-01-01T00:00:00Z", message: soon}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  storageClassName: local
  claimRef: {namespace: shop, name: data}
  persistentVolumeReclaimPolicy: Retain
  accessModes: [ReadWriteOnce]
  volumeMode: Filesystem
  capacity: {storage: 1Gi}
  local: {path: /disk}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [b, c]}, {key: d, operator: Exists}]}]}}
status: {phase: Bound, message: in use}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: remote}
spec: {csi: {driver: d, volumeHandle: h, readOnly: true}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: example.com/local
parameters: {a: b, c: d}
allowVolumeExpansion: false
mountOptions: [ro, soft]
reclaimPolicy: Delete
volumeBindingMode: Immediate
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: shop}
data: {table: "a\tb\r\nlong\t\e[31mred"}
binaryData: {icon: AAEC}
---
apiVersion: v1
kind: Secret
metadata: {name: keys, namespace: shop, annotations: {kubernetes.io/service-account.name: robot}}
type: kubernetes.io/service-account-token
data: {token: YWJj, ca.crt: AAECAw==}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot, namespace: shop}
imagePullSecrets: [{name: registry}]
secrets: [{name: a}, {name: b}]
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
status:
  phase: Terminating
  conditions: [{type: NamespaceContentRemaining, status: "True", lastTransitionTime: "2020-01-01T00:00:00Z", reason: Some, message: one pod}]
---
apiVersion: v1
kind: Namespace
metadata: {name: empty}
status: {phase: Active}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: small, namespace: shop}
spec: {scopes: [BestEffort, Terminating]}
status: {hard: {pods: "9", cpu: "2"}, used: {pods: "2"}}
---
apiVersion: v1
kind: LimitRange
metadata: {name: usual, namespace: shop}
spec:
  limits:
  - {type: Container, min: {cpu: 1m}, max: {cpu: "4", memory: 1Gi}, defaultRequest: {cpu: 2m}, default: {cpu: 3m}, maxLimitRequestRatio: {cpu: "5"}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: reader}
rules:
- {apiGroups: ["", apps], resources: [pods, deployments/scale], resourceNames: [web], verbs: [get, list]}
- {nonResourceURLs: [/healthz], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: readers}
roleRef: {kind: ClusterRole, name: reader}
subjects: [{kind: ServiceAccount, name: robot, namespace: shop}, {kind: User, name: zoë}]
