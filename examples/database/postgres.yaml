# PostgreSQL on a volume with a size limit, which follows it to another node. Try:
#   make example-images    # from a package: ./example-images
#   kubectl exec db-0 -- psql -c "create table notes as select 'kept' as note"
#   kubectl get pod db-0 -o wide                       its NODE
#   kubectl drain NODE --ignore-daemonsets             the next db-0 waits for its volume
#   skiffctl volume move data-db-0 --to OTHER-NODE
#   kubectl exec db-0 -- psql -c "table notes"
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: limited
provisioner: skiff.dev/local
parameters: {enforceSize: "true"}
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
---
apiVersion: v1
kind: Secret
metadata:
  name: db
stringData:
  password: change-me
---
# Everybody knows the example's password, so only the pods of this namespace may connect.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db
spec:
  podSelector:
    matchLabels: {app: db}
  ingress:
    - from: [{podSelector: {}}]
      ports: [{port: 5432}]
---
apiVersion: v1
kind: Service
metadata:
  name: db
spec:
  clusterIP: None
  selector: {app: db}
  ports:
    - {name: postgres, port: 5432}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  serviceName: db
  selector:
    matchLabels: {app: db}
  template:
    metadata:
      labels: {app: db}
    spec:
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      containers:
        - name: postgres
          image: skiff-example/postgres:v1
          command:
            - sh
            - -ec
            - |
              if [ ! -d "$PGDATA" ]; then
                new=$(mktemp -d -p /data)
                initdb -D "$new" -U postgres -E UTF8 --pwfile /secret/password --auth-local trust --auth-host scram-sha-256
                echo 'host all all all scram-sha-256' >>"$new/pg_hba.conf"
                mv "$new" "$PGDATA"
              fi
              exec postgres -h '*' -k "$PGHOST" -c max_wal_size=80MB
          env:
            - {name: PGDATA, value: /data/postgres}
            - {name: PGHOST, value: /tmp}
            - {name: PGUSER, value: postgres}
          ports:
            - {name: postgres, containerPort: 5432}
          readinessProbe:
            exec: {command: [pg_isready]}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            # On SIGTERM alone, PostgreSQL would wait for its clients.
            preStop:
              exec: {command: [kill, -INT, "1"]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret}
      volumes:
        - {name: secret, secret: {secretName: db}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        storageClassName: limited
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 256Mi}
