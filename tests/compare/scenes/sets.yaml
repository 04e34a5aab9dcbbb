# StatefulSets and DaemonSets.

stateful-partition:
  - create statefulsets/db: {spec: {replicas: 3, updateStrategy: {rollingUpdate: {partition: 2}}}}
  - see ready: {controllerrevisions: 1, statefulsets/db: {status.readyReplicas: 3}}
  - strategic statefulsets/db: {spec: {template: {spec: {containers: [{name: c, image: "app:2"}]}}}}
  - see canary: {controllerrevisions: 2, statefulsets/db: {status.readyReplicas: 3, status.updatedReplicas: 1}}
  - merge statefulsets/db: {spec: {updateStrategy: {rollingUpdate: {partition: 0}}}}
  - see rolled: {statefulsets/db: {status.readyReplicas: 3, status.updatedReplicas: 3}}
  - merge statefulsets/db: {spec: {ordinals: {start: 1}}}
  - see shifted: {pods: 3, pods/db-3: {status.phase: Running}}

stateful-order:
  - create statefulsets/db: {spec: {replicas: 3, template: {spec: {containers: [{name: c, image: "app:unready"}]}}}}
  - see waiting for the first: {pods: 1, statefulsets: 1}
  - merge pods/db-0: {metadata: {annotations: {act: ready}}}
  - see waiting for the second: {pods: 2}

stateful-budget:
  - create statefulsets/db: {spec: {replicas: 3, podManagementPolicy: Parallel, updateStrategy: {rollingUpdate: {partition: 1, maxUnavailable: 1}}}}
  - see ready: {statefulsets/db: {status.readyReplicas: 3}}
  - merge pods/db-0: {metadata: {annotations: {act: unready}}}
  - see one unready: {statefulsets/db: {status.readyReplicas: 2}}
  - strategic statefulsets/db: {spec: {template: {spec: {containers: [{name: c, image: "app:2"}]}}}}
  - see held back: {controllerrevisions: 2, statefulsets/db: {status.observedGeneration: 2}}
  - merge pods/db-0: {metadata: {annotations: {act: ready}}}
  - see rolled: {statefulsets/db: {status.readyReplicas: 3, status.updatedReplicas: 2}}

stateful-unready:
  - create statefulsets/db: {spec: {replicas: 3, podManagementPolicy: Parallel, template: {spec: {containers: [{name: c, image: "app:unready"}]}}}}
  - see none ready: {pods: 3, statefulsets: 1}
  - strategic statefulsets/db: {spec: {template: {spec: {containers: [{name: c, image: "other:unready"}]}}}}
  - see changed: {pods: 3, controllerrevisions: 2, statefulsets/db: {status.observedGeneration: 2}}

stateful-claims:
  - create statefulsets/db:
      spec:
        replicas: 2
        podManagementPolicy: Parallel
        persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
        template: {spec: {nodeName: $ns}}
        volumeClaimTemplates: [{metadata: {name: data}, spec: {storageClassName: $ns, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
  - see claimed: {persistentvolumeclaims: 2, statefulsets/db: {status.readyReplicas: 2}}
  - merge statefulsets/db/scale: {spec: {replicas: 1}}
  - see scaled: {pods: 1, persistentvolumeclaims: 1}
  - delete statefulsets/db
  - see retained: {pods: 0, persistentvolumeclaims: 1}

daemons:
  - create nodes/$ns-b
  - create nodes/$ns-tainted: {spec: {taints: [{key: other, effect: NoSchedule}]}}
  - create daemonsets/agent
  - see on two nodes: {pods: 2, controllerrevisions: 1, daemonsets/agent: {status.numberReady: 2}}
  - strategic daemonsets/agent: {spec: {template: {spec: {containers: [{name: c, image: "app:2"}]}}}}
  - see rolled: {pods: 2, daemonsets/agent: {status.observedGeneration: 2, status.updatedNumberScheduled: 2, status.numberReady: 2}}
  - merge nodes/$ns-b: {metadata: {labels: {scene: null}}}
  - see on one node: {pods: 1}
  - strategic daemonsets/agent: {spec: {updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}, template: {spec: {containers: [{name: c, image: "app:unready"}]}}}}
  - see surged: {pods: 2, controllerrevisions: 3}

daemons-lost-node:
  - create nodes/$ns-b
  - create daemonsets/agent: {spec: {template: {spec: {nodeName: ""}}}}
  - see ready: {daemonsets/agent: {status.numberReady: 2}}
  - get pods?fieldSelector=spec.nodeName=$ns-b:
    save: {lost: items.0.metadata.name}
  - merge pods/$lost: {metadata: {annotations: {act: hang}}}
  - delete pods/$lost
  - merge nodes/$ns-b: {spec: {taints: [{key: lost, effect: NoSchedule}]}}
  - strategic daemonsets/agent: {spec: {template: {spec: {containers: [{name: c, image: "app:2"}]}}}}
  - see held back: {pods: 2, daemonsets/agent: {status.observedGeneration: 2}}
  - merge pods/$lost: {metadata: {annotations: {act: null}}}
  - see rolled: {pods: 1, daemonsets/agent: {status.updatedNumberScheduled: 1}}

sets-orphaned:
  - create statefulsets/db
  - create daemonsets/agent
  - see ready: &both {pods: 2, controllerrevisions: 2, statefulsets/db: {status.readyReplicas: 1}, daemonsets/agent: {status.numberReady: 1}}
  - merge pods/db-0: {metadata: {annotations: {is: the first}}}
  - delete statefulsets/db?propagationPolicy=Orphan
  - delete daemonsets/agent?propagationPolicy=Orphan
  - see orphaned: {pods: 2, statefulsets: 0, daemonsets: 0}
  - create statefulsets/db
  - create daemonsets/agent
  - see adopted: *both

stateful-refused:
  - create pods/db-1
  - create statefulsets/db: {spec: {replicas: 2, podManagementPolicy: Parallel}}
  - see one: {pods/db-0: {status.phase: Running}}
  - merge pods/db-0: {metadata: {annotations: {act: exit-1}}}
  - see replaced: {pods/db-0: {status.phase: Running, metadata.annotations: null}}
