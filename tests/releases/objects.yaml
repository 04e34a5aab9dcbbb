# The objects that record.py creates in the namespace `shop`. Every release must accept them.
apiVersion: v1
kind: Secret
metadata: {name: password}
data: {text: c2VzYW1l, binary: AP+AAQo=}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, labels: {tier: back}, annotations: {note: "Grüße, 世界"}}
immutable: true
data: {lines: "first\n\tsecond\n"}
binaryData: {blob: AP+AAQo=}
---
# Kubernetes deletes this object, but the first releases ignore a kind in lower case.
apiVersion: v1
kind: ConfigMap
metadata:
  name: orphan
  ownerReferences:
  - {apiVersion: v1, kind: configmap, name: missing, uid: 11111111-1111-1111-1111-111111111111}
data: {worth: keeping}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: reader}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [""], resources: [configmaps], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects: [{kind: ServiceAccount, name: reader, namespace: shop}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: shop}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      nodeSelector: {matches: nothing}
      containers:
      - {name: web, image: "skiff-example/busybox:latest", resources: {limits: {memory: 64Mi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {maxUnavailable: 50%, selector: {matchLabels: {app: web}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: "0 3 * * *"
  suspend: true
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: report, image: "skiff-example/busybox:latest"}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: daemon}
spec:
  selector: {matchLabels: {app: daemon}}
  template:
    metadata: {labels: {app: daemon}}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      nodeSelector: {kubernetes.io/hostname: node-1}
      tolerations: [{key: draining, operator: Exists}]
      containers:
      - name: daemon
        image: skiff-example/busybox:latest
        imagePullPolicy: Never
        command: [sleep, "3600"]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  storageClassName: disks
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /dev/disk/by-id/no-such-disk}
  nodeAffinity:
    required:
      nodeSelectorTerms:
      - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  nodeSelector: {kubernetes.io/hostname: node-1}
  volumes:
  - {name: data, persistentVolumeClaim: {claimName: data}}
  - {name: scratch, emptyDir: {}}
  containers:
  - name: writer
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    volumeMounts: [{name: data, mountPath: /data}, {name: scratch, mountPath: /scratch}]
    command:
    - sh
    - -ec
    - |
      echo 42 > /scratch/result
      cd /data
      mkdir -p tables/empty
      printf '\000\377rows\n' > tables/orders
      chown 1000:2000 tables/orders
      chmod 640 tables/orders
      chmod 2750 tables
      ln tables/orders hard-link
      ln -s tables/orders link
      ln -s /no/such/file dangling-link
      echo odd > "`printf 'Grüße, "quotes" and a\nnew line'`"
      echo long > "`printf '%0150d' 7`"
