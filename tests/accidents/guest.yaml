# An application with a volume and a Secret.
apiVersion: v1
kind: Namespace
metadata: {name: guests}
---
apiVersion: v1
kind: Secret
metadata: {name: login, namespace: guests}
stringData: {password: throwaway}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: photos, namespace: guests}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Mi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: album, namespace: guests}
spec:
  serviceName: album
  replicas: 0
  selector: {matchLabels: {app: album}}
  template:
    metadata: {labels: {app: album}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes:
        - {name: photos, persistentVolumeClaim: {claimName: photos}}
        - {name: login, secret: {secretName: login}}
      containers:
        - name: album
          image: skiff-example/busybox:latest
          imagePullPolicy: Never
          volumeMounts: [{name: photos, mountPath: /photos}, {name: login, mountPath: /login}]
          command: [sleep, "9999"]
