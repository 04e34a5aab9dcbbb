# Runs through every test: a web server on each node that answers with the node's name,
# and a pod that notes each of its starts in a volume. Both are cheap under emulation.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: skiff-example/busybox:latest
          imagePullPolicy: Never
          command: [sh, -c, "echo $NODE >/tmp/index.html; exec httpd -f -h /tmp"]
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          resources: {requests: {memory: 16Mi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: diary}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: diary, labels: {app: diary}}
spec:
  nodeSelector: {kubernetes.io/hostname: node-1}
  terminationGracePeriodSeconds: 1
  # An emulated node may be away for more than five minutes.
  tolerations: [{operator: Exists, effect: NoExecute}]
  containers:
    - name: diary
      image: skiff-example/busybox:latest
      imagePullPolicy: Never
      # The file `large` needs packets of the full size.
      command: [sh, -c, "seq 20000 >/data/large; echo started >>/data/index.html; sync; exec httpd -f -h /data"]
      resources: {requests: {memory: 16Mi}}
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: diary}}]
---
apiVersion: v1
kind: Service
metadata: {name: diary}
spec:
  type: LoadBalancer
  selector: {app: diary}
  ports: [{port: 8080, targetPort: 80, nodePort: 30100}]
