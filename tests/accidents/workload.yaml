# A database. Each run signs /data/writers while it lives, and needs three seconds for a clean end.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 100Mi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 0
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
      containers:
        - name: db
          image: skiff-example/busybox:latest
          imagePullPolicy: Never
          volumeMounts: [{name: data, mountPath: /data}]
          command:
            - sh
            - -c
            - |
              run=$(cut -c-8 /proc/sys/kernel/random/uuid) left=-1
              trap 'left=15' TERM
              while [ $left != 0 ]; do echo $run >>/data/writers; sleep 0.2; left=$((left - 1)); done
              touch /data/ended-$run
