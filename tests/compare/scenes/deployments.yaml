# Deployments, ReplicaSets and ReplicationControllers.

rollout:
  - create deployments/web: {spec: {replicas: 3}}
  - see available: {pods: 3, replicasets: 1, deployments/web: {status.availableReplicas: 3}}
  - strategic deployments/web: {spec: {template: {spec: {containers: [{name: c, image: "app:2"}]}}}}
  - see rolled: {pods: 3, replicasets: 2, deployments/web: {status.observedGeneration: 2, status.updatedReplicas: 3}}
  - strategic deployments/web: {spec: {template: {spec: {containers: [{name: c, image: "app:1"}]}}}}
  - see undone: {pods: 3, replicasets: 2, deployments/web: {status.observedGeneration: 3, status.updatedReplicas: 3}}
  - merge deployments/web: {metadata: {annotations: {kubernetes.io/change-cause: tidy}}, spec: {revisionHistoryLimit: 0}}
  - see without history: {replicasets: 1}

stuck-rollout:
  - create deployments/web: {spec: {replicas: 4, strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}}}
  - see available: {replicasets: 1, deployments/web: {status.availableReplicas: 4}}
  - strategic deployments/web: {spec: {template: {spec: {containers: [{name: c, image: "app:unready"}]}}}}
  - see stuck: {pods: 5, deployments/web: {status.availableReplicas: 3, status.updatedReplicas: 2}}
  - merge deployments/web/scale: {spec: {replicas: 9}}
  - see scaled in proportion: {pods: 10}
  - merge deployments/web: {spec: {progressDeadlineSeconds: 1}}
  - see past its deadline: {deployments/web: {status.conditions.Progressing.reason: ProgressDeadlineExceeded}}

paused-recreate:
  - create deployments/web: {spec: {replicas: 2, strategy: {type: Recreate}}}
  - see available: {replicasets: 1, deployments/web: {status.availableReplicas: 2}}
  - strategic deployments/web: {spec: {paused: true, replicas: 3, template: {spec: {containers: [{name: c, image: "app:unready"}]}}}}
  - see paused: {replicasets: 1, deployments/web: {status.availableReplicas: 3}}
  - merge deployments/web: {spec: {paused: false}}
  - see recreated: {pods: 3, replicasets: 2, deployments/web: {status.updatedReplicas: 3}}

adoption:
  - create pods/web
  - see alone: {pods/web: {status.phase: Running}}
  - create replicasets/web: {spec: {replicas: 2}}
  - create replicationcontrollers/old
  - see adopted: {pods: 3, replicasets/web: {status.readyReplicas: 2}, replicationcontrollers/old: {status.readyReplicas: 1}}
  - merge pods/web: {metadata: {labels: {app: other}}}
  - see released: {pods: 4, pods/web: {metadata.ownerReferences: null}}

replica-failure:
  - create resourcequotas/q: {spec: {hard: {pods: 1}}}
  - see counted: {resourcequotas/q: {status.used.pods: "0"}}
  - create deployments/web: {spec: {replicas: 2}}
  - see refused: {pods: 1, replicasets: 1, deployments/web: {status.readyReplicas: 1, status.conditions.ReplicaFailure.status: "True"}}
  - delete deployments/web
  - see freed: {pods: 0, resourcequotas/q: {status.used.pods: "0"}}

rollover:
  - create replicasets/web: {metadata: {labels: {app: web}}, spec: {replicas: 2}}
  - see alone: {replicasets/web: {status.readyReplicas: 2}}
  - create deployments/web: {spec: {replicas: 2, template: {spec: {containers: [{name: c, image: "app:unready"}]}}}}
  - see stuck: {pods: 3, deployments/web: {status.updatedReplicas: 1}}
  - merge deployments/web/scale: {spec: {replicas: 0}}
  - see stopped: {pods: 0}
  - strategic deployments/web: {spec: {replicas: 2, minReadySeconds: 1, template: {spec: {containers: [{name: c, image: "app:2"}]}}}}
  - see rolled: {pods: 2, replicasets: 3, deployments/web: {status.availableReplicas: 2}}
