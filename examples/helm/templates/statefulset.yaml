apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  selector:
    matchLabels:
      app: {{ .Release.Name }}
  template:
    metadata:
      labels:
        app: {{ .Release.Name }}
    spec:
      containers:
      - name: main
        image: {{ .Values.image }}
        imagePullPolicy: IfNotPresent
        command: [sh, -c, 'echo "$TEXT"; trap exit TERM; sleep 86400 & wait']
        env:
        - name: TEXT
          value: {{ quote .Values.text }}
