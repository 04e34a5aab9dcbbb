apiVersion: example.com/v1
kind: Note
metadata:
  name: {{ .Release.Name }}
text: {{ quote .Values.text }}
