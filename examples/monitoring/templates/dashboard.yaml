apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels:
    grafana_dashboard: "1"
data:
  isopod.json: |
    {{- .Files.Get "dashboard.json" | nindent 4 }}
