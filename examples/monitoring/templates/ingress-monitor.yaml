{{- if .Values.scrapeIngress }}
# The proxy has no pod or Service. It runs on the servers, so this takes the API servers' addresses and changes the port.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-ingress
  labels:
    {{- include "releaseLabel" . | nindent 4 }}
spec:
  namespaceSelector:
    matchNames: [default]
  selector:
    matchLabels: {component: apiserver, provider: kubernetes}
  endpoints:
    - port: https
      scheme: http
      path: /.well-known/isopod/metrics
      # Otherwise the Service's namespace would replace the label `namespace` of each Ingress.
      honorLabels: true
      relabelings:
        - {sourceLabels: [__address__], regex: '(.+):\d+', targetLabel: __address__, replacement: "${1}:80"}
        - {targetLabel: job, replacement: isopod-ingress}
{{- end }}
