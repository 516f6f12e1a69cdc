apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "releaseLabel" . | nindent 4 }}
spec:
  {{- .Files.Get "rules.yaml" | nindent 2 }}
