{{- if .Values.networkPolicy.enabled -}}
# Without TLS, any process that reaches the peer port has full access. The API needs a token.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ quote .Release.Name }}
spec:
  podSelector: {matchLabels: {{ include "raftoral.labels" . }}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {{ include "raftoral.labels" . }}}}]
      ports: [{port: 7400}]
    - from:
        - podSelector: {matchLabels: { {{- .Release.Name }}-client: "true"}}
        {{- with .Values.networkPolicy.apiFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports: [{port: 7480}]
    {{- with (.Values.web).port }}
    - from:
        - podSelector: {matchLabels: { {{- $.Release.Name }}-client: "true"}}
        {{- with $.Values.networkPolicy.webFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports: [{port: {{ int . }}}]
    {{- end }}
{{- end }}
