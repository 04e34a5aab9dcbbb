# Endpoints, garbage collection, budgets, volumes, accounts and scheduling.

endpoints:
  - create pods/a: {metadata: {labels: {app: web}, annotations: {act: hang}}, spec: {hostname: a, subdomain: headless}}
  - create pods/b: {metadata: {labels: {app: web}, annotations: {act: unready}}}
  - see running: {pods/a: &running {status.phase: Running}, pods/b: *running}
  - create services/web
  - create services/headless: {spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {app: web}}}
  - create services/empty
  - see published: {endpoints: 3, endpointslices: 3}
  - delete pods/a
  - see terminating: {endpoints/web: {subsets.0.addresses: null}}
  - delete services/web
  - see removed: {endpoints: 2, endpointslices: 2}

mirroring:
  - create services/manual: {spec: {selector: null}}
  - create endpoints/manual: {subsets: [{addresses: [{ip: 192.0.2.1}], notReadyAddresses: [{ip: 192.0.2.2}], ports: [{name: http, port: 80}]}]}
  - see mirrored: {endpointslices: 1}
  - delete endpoints/manual
  - see removed: {endpointslices: 0}

collector:
  - create secrets/$each:
    save: {$each: metadata.uid}
    each: [background, foreground, orphan]
  - create podtemplates/$each:
      metadata: {finalizers: [a.example/a], ownerReferences: [{apiVersion: v1, kind: Secret, name: $each, uid: $$each, blockOwnerDeletion: true}]}
    each: [background, foreground, orphan]
  - create podtemplates/shared:
      metadata: {ownerReferences: [{apiVersion: v1, kind: Secret, name: background, uid: $background}, {apiVersion: v1, kind: Secret, name: orphan, uid: $orphan}]}
  - create podtemplates/stray: {metadata: {ownerReferences: [{apiVersion: v1, kind: Secret, name: orphan, uid: other}]}}
  - see without the stray: {secrets: 3, podtemplates: 4}
  - delete secrets/background
  - delete secrets/foreground?propagationPolicy=Foreground
  - see blocked: {secrets: 2, podtemplates/background: &deleted {metadata.deletionTimestamp: "*"}, podtemplates/foreground: *deleted,
                  podtemplates/shared: {metadata.ownerReferences.1: null}}
  - delete secrets/orphan?propagationPolicy=Orphan
  - merge podtemplates/$each: {metadata: {finalizers: null}}
    each: [background, foreground, orphan]
  - see orphans: {secrets: 0, podtemplates: 2}

budgets:
  - create statefulsets/db: {spec: {replicas: 3, podManagementPolicy: Parallel}}
  - see ready: {statefulsets/db: {status.readyReplicas: 3}}
  - create poddisruptionbudgets/db: {spec: {maxUnavailable: 30%}}
  - create poddisruptionbudgets/nobody: {spec: {minAvailable: 0}}
  - merge pods/db-0: {metadata: {annotations: {act: hang}}}
  - see one allowed: {poddisruptionbudgets/db: {status.disruptionsAllowed: 1}}
  - post pods/$each/eviction: {apiVersion: policy/v1, kind: Eviction, metadata: {name: $each}}
    each: [db-0, db-1]
  - see used up: {poddisruptionbudgets/db: {status.currentHealthy: 2}}
  - merge pods/db-0: {metadata: {annotations: null}}
  - see replaced: {poddisruptionbudgets/db: {status.disruptionsAllowed: 1}}

volume-binding:
  - create persistentvolumes/$ns-shared: {spec: {accessModes: [ReadWriteOnce, ReadWriteMany]}}
  - create persistentvolumes/$ns-$each: {spec: {capacity: {storage: $each}}}
    each: ["2e9", "5e9"]
  - see available: {persistentvolumes/$ns-shared: &available {status.phase: Available}, persistentvolumes/$ns-2e9: *available, persistentvolumes/$ns-5e9: *available}
  - create persistentvolumeclaims/data
  - create persistentvolumeclaims/huge: {spec: {resources: {requests: {storage: 1Ti}}}}
  - see bound: {persistentvolumeclaims/data: &bound {status.phase: Bound}}
  - merge persistentvolumeclaims/data: {spec: {resources: {requests: {storage: 3Gi}}}}
  - create pods/user: &user {spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}}
  - see in use: {pods/user: *running}
  - delete persistentvolumeclaims/data
  - see protected: {persistentvolumeclaims/data: *deleted}
  - delete pods/user
  - see released: {persistentvolumeclaims: 1, persistentvolumes/$ns-2e9: {status.phase: Released}}

late-binding:
  - create storageclasses/$ns: {provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer}
  - create nodes/$ns-b
  - create persistentvolumes/$ns:
      spec: {nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$ns-b]}]}]}}}
  - see available: {persistentvolumes/$ns: *available}
  - create persistentvolumeclaims/data
  - see waiting: {persistentvolumeclaims/data: {status.phase: Pending}}
  - create pods/user: *user
  - see bound: {pods/user: *running, persistentvolumeclaims/data: *bound}

ephemeral-volume:
  - create pods/p:
      spec:
        volumes:
          - name: v
            ephemeral: {volumeClaimTemplate: {spec: {storageClassName: $ns, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}
  - see claimed: {persistentvolumeclaims: 1}
  - delete pods/p
  - see removed: {persistentvolumeclaims: 0}

accounts:
  - create serviceaccounts/robot
  - create secrets/$each: {type: kubernetes.io/service-account-token, metadata: {annotations: {kubernetes.io/service-account.name: $each}}}
    each: [robot, missing]
  - see filled: {secrets: 1, secrets/robot: {data.token: "*"}}
  - delete $each:
    each: [serviceaccounts/robot, serviceaccounts/default, configmaps/kube-root-ca.crt]
  - see defaults again: {secrets: 0, serviceaccounts: 1, configmaps: 1}

role-aggregation:
  - create clusterroles/$ns: {metadata: {labels: {scene: $ns}}, aggregationRule: {clusterRoleSelectors: [{matchLabels: {part-of: $ns}}]}}
  - create clusterroles/$ns-$each: {metadata: {labels: {part-of: $ns}}, rules: [{apiGroups: [""], resources: [$each], verbs: [get]}]}
    each: [pods, nodes]
  - see aggregated: {clusterroles/$ns: {rules.1: "*"}}

preemption:
  - create priorityclasses/$ns: {value: 100}
  - create pods/low: {metadata: {annotations: {act: hang}}, spec: {containers: &large [{name: c, image: "app:1", resources: {requests: {cpu: 3}}}]}}
  - see running: {pods/low: *running}
  - create pods/high: {spec: {priorityClassName: $ns, containers: *large}}
    until: 201
  - see nominated: {pods/low: *deleted, pods/high: {status.nominatedNodeName: "*"}}
  - merge pods/low: {metadata: {annotations: null}}
  - see replaced: {pods: 1, pods/high: *running}

waiting-pods:
  - create pods/gated: {spec: {schedulingGates: [{name: wait}]}}
  - create pods/claim: {spec: {resourceClaims: [{name: gpu, resourceClaimName: missing}]}}
  - create pods/plain: {metadata: {annotations: {act: hang}}}
  - see waiting: {pods/plain: *running}
  - merge pods/gated: {spec: {schedulingGates: null}}
  - see released: {pods/gated: *running}
  - merge nodes/$ns: {spec: {taints: [{key: leave, effect: NoExecute}]}}
  - see evicted: {pods: 2, pods/plain: *deleted}
