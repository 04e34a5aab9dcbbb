# The shop of the soak test, beside the database of examples/database. The test replaces the words
# that begin with @. Policies come first, so that no pod ever runs without them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
  - ports: [{port: 8080}]
  - ports: [{port: 9090}]
    from: [{podSelector: {matchLabels: {app: orders}}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: orders}}}]
---
# Probes also go to pods that are starting or stopping.
apiVersion: v1
kind: Service
metadata: {name: probed}
spec:
  selector: {app: web}
  publishNotReadyAddresses: true
  ports: [{name: public, port: 8080}, {name: private, port: 9090}]
---
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: web}
spec:
  targetRefs: [{kind: Service, name: probed}]
  authorization:
    deny:
    - {ports: [8080], paths: ["/cgi-bin/admin*"], except: {serviceAccounts: [orders]}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: scripts}
data:
  # The server records each request that has reached it.
  note: &note |
    #!/bin/sh
    echo "$QUERY_STRING" >>/record/requests
    printf 'Content-Type: text/plain\r\n\r\nnoted'
  admin: *note
  file: |
    #!/bin/sh
    new=/files/.$QUERY_STRING.$HOSTNAME.$$
    printf '\n%s\n' "$QUERY_STRING" >"$new" && mv "$new" "/files/$QUERY_STRING" && said=stored
    printf 'Content-Type: text/plain\r\n\r\n%s' "${said:-failed} $QUERY_STRING"
  order: |
    #!/bin/sh
    sql="insert into orders values ($QUERY_STRING) on conflict do nothing"
    said=$(timeout 10 psql -qh db -U postgres -c "$sql" 2>&1) && said=stored
    printf 'Content-Type: text/plain\r\n\r\n%s' "$said $QUERY_STRING"
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: files}
spec: {storageClassName: shared, accessModes: [ReadWriteMany], resources: {requests: {storage: 64Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  revisionHistoryLimit: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 2
      tolerations:
      - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
      containers:
      - name: web
        image: "@IMAGE:1"
        command:
        - sh
        - -c
        - trap exit TERM; cp /version /www; httpd -p 9090 -h /www; httpd -f -p 8080 -h /www & wait
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
        volumeMounts:
        - {name: scripts, mountPath: /www/cgi-bin}
        - {name: files, mountPath: /files}
        - {name: record, mountPath: /record}
      volumes:
      - {name: scripts, configMap: {name: scripts, defaultMode: 493}}
      - {name: files, persistentVolumeClaim: {claimName: files}}
      - {name: record, hostPath: {path: "@RECORD"}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 8080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: web}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: orders}
---
# The database's client. The policies admit its probes, which shows that the probes work.
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders}
spec:
  selector: {matchLabels: {app: orders}}
  template:
    metadata: {labels: {app: orders}}
    spec:
      serviceAccountName: orders
      terminationGracePeriodSeconds: 2
      containers:
      - name: orders
        image: skiff-example/postgres:v1
        command: [sh, -c, 'httpd -p 8080 -h /www; @PROBE', orders]
        env: [{name: PGPASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
        volumeMounts: [{name: scripts, mountPath: /www/cgi-bin}]
      volumes:
      - {name: scripts, configMap: {name: scripts, defaultMode: 493}}
---
apiVersion: v1
kind: Service
metadata: {name: orders}
spec: {selector: {app: orders}, ports: [{port: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  rules:
  - host: test
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 8080}}}}
      - {path: /cgi-bin/order, pathType: Prefix, backend: {service: {name: orders, port: {number: 8080}}}}
---
# A member of the mesh whose probes the policies refuse. Its tag makes each start pull.
apiVersion: apps/v1
kind: Deployment
metadata: {name: visitor}
spec:
  revisionHistoryLimit: 2
  selector: {matchLabels: {app: visitor}}
  template:
    metadata: {labels: {app: visitor}}
    spec:
      terminationGracePeriodSeconds: 2
      # On another node, a new pod can fall back to the image of the old one's node.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm: {labelSelector: {matchLabels: {app: visitor}}, topologyKey: kubernetes.io/hostname}
      containers:
      - {name: visitor, image: "@IMAGE:latest", command: [sh, -c, '@PROBE', visitor]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 0
  failedJobsHistoryLimit: 0
  jobTemplate:
    spec:
      # A restore can bring back a Job whose volume is gone.
      activeDeadlineSeconds: 40
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 1
          containers:
          - name: report
            image: "@IMAGE:1"
            command: [sh, -ec, 'echo report >/work/page; sleep 3; cat /work/page >>/record/reports']
            volumeMounts: [{name: work, mountPath: /work}, {name: record, mountPath: /record}]
          volumes:
          - {name: record, hostPath: {path: "@RECORD"}}
          - name: work
            ephemeral:
              volumeClaimTemplate:
                spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
