{{- $stored := lookup "v1" "Secret" .Release.Namespace .Release.Name }}
# The password is generated once; upgrades look it up.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
data:
  password: {{ dig "data" "password" (randAlphaNum 16 | b64enc) $stored }}
