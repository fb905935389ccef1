{{- if .Values.monitoring.enabled }}
{{- $job := printf "job=\"%s/%s\"" .Release.Namespace .Release.Name -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector: {matchLabels: {{ include "raftoral.labels" . }}}
  podMetricsEndpoints:
    - port: http
      authorization:
        credentials:
          name: {{ required "monitoring needs monitoring.tokenSecretName: a Secret with a token that has the scope read" .Values.monitoring.tokenSecretName | quote }}
          key: token
      {{- if include "raftoral.https" . }}
      scheme: https
      tlsConfig:
        serverName: {{ .Release.Name }}-api
        ca: {secret: {name: {{ .Release.Name }}-0-tls, key: ca.crt}}
      {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  groups:
    - name: raftoral
      rules: {{- .Files.Get "alerts.yaml" | replace "$JOB" $job | fromYamlArray | toYaml | nindent 8 }}
{{- end }}
