{{- define "releaseLabel" -}}
release: {{ required "Add --set release=NAME, with the name of kube-prometheus-stack's release in `helm list -A`." .Values.release | quote }}
{{- end }}
