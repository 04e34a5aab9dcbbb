# Writes with kube-apiserver's answers; see tests.rs. Each case is a merge patch of its object.
object: {kind: Pod, spec: {containers: [{name: c, image: i, resources: {requests: {cpu: 500m}}}]}}
cases:
- {create: {spec: {resources: {limits: {cpu: 2, memory: 1Gi}}}}, has: {/spec/resources/requests: {cpu: 500m, memory: 1Gi}, /status/qosClass: Burstable}}
- create:
    spec:
      resources: {limits: {cpu: 2}}
      initContainers:
      - {name: s, image: i, restartPolicy: Always, resources: {requests: {cpu: 100m}}}
      - {name: i, image: i, resources: {requests: {cpu: 1, memory: 16Mi}}}
  has: {/spec/resources/requests: {cpu: 1100m, memory: 16Mi}}
- {create: {spec: {resources: {requests: {cpu: 0}}}}, portability: "spec.resources.requests[cpu]"}
- {create: {spec: {resources: {limits: {cpu: 100m}}}}, portability: spec.resources.requests}
- {create: {spec: {resources: {requests: {cpu: 0.5001}}}}, has: {/spec/resources/requests/cpu: 501m}}
- {create: {spec: {runtimeClassName: ""}}, portability: spec.runtimeClassName}
- {create: {spec: {os: {name: windows}, securityContext: {runAsUser: 1}}}, portability: spec.securityContext.runAsUser}
- {create: {spec: {os: {name: windows}, securityContext: {runAsNonRoot: true, windowsOptions: {runAsUserName: 'NT AUTHORITY\a'}}}}}
- {create: {spec: {securityContext: {windowsOptions: {runAsUserName: a@b}}}}, portability: .runAsUserName}
- {create: {spec: {securityContext: {windowsOptions: {hostProcess: true}}}}, portability: spec.hostNetwork}
- {create: {spec: {dnsConfig: {searches: [_a_b.c, a_]}}}, portability: "searches[1]"}
- {create: {spec: {containers: [{name: c, image: i, envFrom: [{configMapRef: {name: App_Config}}]}]}}, portability: configMapRef.name}
- {create: {spec: {containers: [{name: c, image: i, securityContext: {procMount: Unmasked}}]}}, portability: .procMount}
- {create: {spec: {containers: [{name: c, image: i, resources: {limits: {cpu: 1, hugepages-2Mi: 3Mi}}}]}}, portability: "[hugepages-2Mi]"}
- {create: {spec: {affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: z, matchLabelKeys: [a]}]}}}}, portability: .matchLabelKeys}
- {create: {metadata: {annotations: {controller.kubernetes.io/pod-deletion-cost: "+1"}}}, portability: "cost]"}
- {create: {metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/x: unconfined}}}, portability: "/x]"}
- create: {metadata: {annotations: {seccomp.security.alpha.kubernetes.io/pod: unconfined}}, spec: {securityContext: {seccompProfile: {type: RuntimeDefault}}}}
  portability: seccompProfile.type
- {create: {spec: {volumes: [{name: v, projected: {sources: [{}]}}]}}}
- {create: {spec: {volumes: [{name: v, hostPath: {path: /a/../b}}]}}, refused: hostPath.path}
- {create: {spec: {volumes: [{name: v, azureDisk: {diskName: d, diskURI: "https://d"}}]}}, has: {/spec/volumes/0/azureDisk/kind: Shared}}
- {create: {spec: {volumes: [{name: v, iscsi: {targetPortal: p, lun: 0, iqn: "iqn.2001-04.com.example:a"}}]}}}
- {create: {spec: {volumes: [{name: v, iscsi: {targetPortal: p, lun: 0, iqn: iqn.2001}}]}}, portability: iscsi.iqn}
- {create: {spec: {volumes: [{name: v, fc: {targetWWNs: [a], lun: 0}}]}}}
- {create: {spec: {volumes: [{name: v, fc: {targetWWNs: [a]}}]}}, portability: fc.lun}
- {update: {spec: {activeDeadlineSeconds: 0}}, refused: spec.activeDeadlineSeconds}
- {update: {metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/c: unconfined}}}, refused: "/c]"}
- {status: {status: {podIP: other}}, refused: "status.podIPs[0]"}
- {status: {status: {podIPs: [{ip: 10.0.0.1}, {ip: 10.0.0.2}]}}, refused: status.podIPs}
- {status: {status: {qosClass: Guaranteed}}, refused: status.qosClass}
- {status: {status: {qosClass: null, podIPs: [{ip: 10.0.0.1}]}}, has: {/status/qosClass: Burstable, /status/podIP: 10.0.0.1}}
---
object: {kind: Pod, spec: {schedulingGates: [{name: a}], containers: [{name: c, image: i}]}}
cases:
- {update: {spec: {nodeSelector: {Bad Key!: a}}}, refused: spec.nodeSelector}
---
object: {kind: PodTemplate, template: {spec: {containers: [{name: c, image: i}]}}}
cases:
- {create: {template: {spec: {terminationGracePeriodSeconds: -1, volumes: [{name: v, image: {}}]}}}}
- {create: {template: null}, refused: template.spec.containers}
---
object: {kind: PersistentVolumeClaim, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
cases:
- {create: {spec: {dataSource: {kind: PersistentVolumeClaim, name: a}}}, has: {/spec/dataSourceRef/name: a}}
- {create: {spec: {dataSourceRef: {apiGroup: a.b, kind: K, name: a}}}, has: {/spec/dataSource/kind: K}}
- {create: {spec: {dataSource: {kind: K, name: a}}}, has: {/spec/dataSource: null}}
- {create: {spec: {dataSourceRef: {kind: K, name: a}}}, portability: spec.dataSourceRef}
- {update: {spec: {resources: {limits: {storage: 2Gi}}}}, refused: spec}
- {update: {spec: {storageClassName: fast}}}
- {status: {status: {allocatedResources: {cpu: 1}}}, refused: status.allocatedResources}
---
object: {kind: PersistentVolume, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, csi: {driver: d, volumeHandle: h}}}
cases:
- {create: {spec: {csi: {nodeExpandSecretRef: {name: s}}}}, refused: SecretRef.namespace}
- {create: {spec: {csi: null, local: {path: ../x}}}, refused: spec.local.path}
- {create: {spec: {csi: null, rbd: {monitors: [m], image: i}}}, has: {/spec/rbd/pool: rbd}}
---
object: {kind: Service, spec: {type: ExternalName, externalName: a.b}}
cases:
- {create: {spec: {ipFamilyPolicy: SingleStack}}, refused: spec.ipFamilyPolicy}
- {create: {spec: {type: ClusterIP, clusterIP: None, ipFamilyPolicy: ""}}, refused: spec.ipFamilyPolicy}
- {create: {metadata: {annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: ""}}}, refused: "ranges]"}
---
object: {kind: LimitRange}
cases:
- {create: {spec: {limits: [{type: Other}]}}, refused: .type}
- {create: {spec: {limits: [{type: Pod, max: {gpu: 1}}]}}, refused: "max[gpu]"}
- {create: {spec: {limits: [{type: Pod, min: {cpu: 1}, max: {cpu: 2}, maxLimitRequestRatio: {cpu: 3}}]}}, refused: "Ratio[cpu]"}
---
object: {kind: ResourceQuota}
cases:
- {create: {spec: {scopeSelector: {matchExpressions: [{scopeName: BestEffort, operator: DoesNotExist}]}}}, refused: .operator}
---
object: {kind: Event}
cases:
- {create: {metadata: {name: "system:foo.123", namespace: default, finalizers: [a.b]}}}
- {create: {eventTime: "2026-01-01T00:00:00.000000Z"}, refused: reportingComponent}
---
object: {kind: Node}
cases:
- {create: {spec: {podCIDR: 10.9.0.0/24, podCIDRs: [10.8.0.0/24]}}, has: {/spec/podCIDRs: [10.9.0.0/24]}}
- {create: {spec: {podCIDRs: [10.8.0.0/24, 10.9.0.0/24]}}, refused: spec.podCIDRs}
---
object: {kind: Namespace}
cases:
- {create: {spec: {finalizers: [a.b/c]}}, has: {/spec/finalizers: [a.b/c, kubernetes]}}
---
object: {kind: ConfigMap}
cases:
- {create: {metadata: {finalizers: [finalizers.fluxcd.io]}}, refused: "metadata.finalizers[0]"}
- create: {metadata: {ownerReferences: [&owner {apiVersion: v1, kind: Pod, name: p, uid: u, controller: true}, *owner]}}
  has: {/metadata/ownerReferences/1: null}
- {update: {metadata: {deletionTimestamp: "2020-01-01T00:00:00Z"}}, refused: metadata.deletionTimestamp}
