{{- if .Values.tls.issuerRef }}
{{- if not .Values.tls.enabled }}
{{- fail "tls.issuerRef needs tls.enabled=true" }}
{{- end }}
{{- $name := .Release.Name }}
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name . }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $pod }}
spec:
  secretName: {{ $pod }}-tls
  issuerRef: {{- toYaml $.Values.tls.issuerRef | nindent 4 }}
  commonName: {{ $pod }}
  dnsNames:
    - {{ $pod }}.node.raftoral
    - {{ $pod }}.{{ $name }}
    - {{ $name }}-api
    - {{ $name }}-api.{{ $.Release.Namespace }}.svc
    - localhost
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
{{- end }}
