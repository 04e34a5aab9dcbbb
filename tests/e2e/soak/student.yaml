# The student's own workload: a prober outside the mesh, which soon leaves a dead node.
apiVersion: apps/v1
kind: Deployment
metadata: {name: student}
spec:
  revisionHistoryLimit: 2
  selector: {matchLabels: {app: student}}
  template:
    metadata: {labels: {app: student}}
    spec:
      terminationGracePeriodSeconds: 2
      tolerations:
      - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 20}
      containers:
      - {name: student, image: "@IMAGE:1", command: [sh, -c, '@PROBE', student]}
