# A workload whose pod owns a claim.
apiVersion: apps/v1
kind: Deployment
metadata: {name: report}
spec:
  selector: {matchLabels: {app: report}}
  template:
    metadata: {labels: {app: report}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: report
        image: skiff-example/busybox:latest
        command: [sh, -c, "trap exit TERM; sleep 86400 & wait"]
        volumeMounts: [{name: scratch, mountPath: /scratch}]
      volumes:
      - name: scratch
        ephemeral:
          volumeClaimTemplate:
            spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
