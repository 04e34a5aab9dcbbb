# A pod that gets its secret from Vault. Its init container logs in with a token of the pod's
# ServiceAccount, and writes the password to a volume in memory. No Secret holds it. Try:
#   make example-images    # from a package: ./example-images
#   kubectl apply -f examples/vault/
#   kubectl wait -n vault --for=condition=Ready pod/app --timeout=180s
#   kubectl exec -n vault app -c app -- cat /secrets/password
#
# This Vault runs in development mode: it has no TLS, prints its root token in its log, and forgets
# everything at a restart. For real secrets, install Vault's Helm chart.
apiVersion: v1
kind: Namespace
metadata: {name: vault}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: vault, namespace: vault}
---
# Vault checks a pod's token with a TokenReview.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: vault-example}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:auth-delegator"}
subjects:
  - {kind: ServiceAccount, name: vault, namespace: vault}
---
apiVersion: v1
kind: Pod
metadata:
  name: vault
  namespace: vault
  labels: {app: vault}
spec:
  serviceAccountName: vault
  containers:
    - name: vault
      image: hashicorp/vault:2.0.1
      command: [vault, server, -dev, "-dev-listen-address=0.0.0.0:8200"]
      env:
        - {name: VAULT_ADDR, value: "http://127.0.0.1:8200"}
        # The server leaves its root token here, for the commands below.
        - {name: HOME, value: /tmp}
      lifecycle:
        postStart:
          exec:
            command:
              - sh
              - -ec
              - |
                until vault kv put secret/app password=open-sesame; do sleep 1; done
                echo 'path "secret/data/app" { capabilities = ["read"] }' | vault policy write app -
                vault auth enable kubernetes
                vault write auth/kubernetes/config kubernetes_host=https://kubernetes.default.svc
                vault write auth/kubernetes/role/app audience=vault token_policies=app token_ttl=5m \
                  bound_service_account_names=app bound_service_account_namespaces=vault
---
apiVersion: v1
kind: Service
metadata: {name: vault, namespace: vault}
spec:
  selector: {app: vault}
  ports:
    - port: 8200
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: vault}
---
apiVersion: v1
kind: Pod
metadata: {name: app, namespace: vault}
spec:
  serviceAccountName: app
  terminationGracePeriodSeconds: 1
  initContainers:
    - name: login
      image: hashicorp/vault:2.0.1
      command:
        - sh
        - -ec
        - |
          until token=$(vault write -field=token auth/kubernetes/login role=app jwt=@/identity/token); do sleep 2; done
          VAULT_TOKEN=$token vault kv get -field=password secret/app >/secrets/password
      env:
        - {name: VAULT_ADDR, value: "http://vault:8200"}
      volumeMounts:
        - {name: identity, mountPath: /identity}
        - {name: secrets, mountPath: /secrets}
  containers:
    - name: app
      image: skiff-example/busybox:latest
      imagePullPolicy: IfNotPresent
      command: [sleep, infinity]
      volumeMounts:
        - {name: secrets, mountPath: /secrets, readOnly: true}
  volumes:
    # A token for the audience `vault` gives no access to the cluster's API.
    - name: identity
      projected:
        sources:
          - serviceAccountToken: {path: token, audience: vault, expirationSeconds: 600}
    - {name: secrets, emptyDir: {medium: Memory}}
