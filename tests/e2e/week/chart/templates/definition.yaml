# A template, because Helm never upgrades the files in crds/.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: databases.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: databases, kind: Database}
  versions:
  {{- range untilStep 1 (int (add1 .Values.newest)) 1 }}
  - name: v{{ . }}
    served: {{ ge . (int $.Values.oldest) }}
    storage: {{ eq . (int $.Values.newest) }}
    schema: {openAPIV3Schema: {type: object}}
  {{- end }}
