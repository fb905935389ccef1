{{- $labels := include "raftoral.labels" . }}
{{- $pod := include "raftoral.pod" . }}
{{- $strategy := default "RollingUpdate" .Values.updateStrategy }}
{{- $digest := sha256sum (print $strategy $pod) }}
{{- if eq $strategy "RollingUpdate" }}
{{- include "raftoral.checkRollout" (dict "root" . "digest" $digest) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote .Release.Name }}
  annotations: {raftoral/pods: {{ quote $digest }}}
spec:
  serviceName: {{ quote .Release.Name }}
  replicas: {{ int .Values.replicas }}
  # No node is ready before most of them run, so they start together. An update still replaces one at a time.
  podManagementPolicy: Parallel
  {{- if eq $strategy "OnDelete" }}
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- end }}
  # The claims are the database. `Delete` would erase it at a scale to zero.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector: {matchLabels: {{ $labels }}}
  template: {{- $pod }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote .Values.storage.size }}}}

{{- define "raftoral.pod" }}
{{- $labels := include "raftoral.labels" . }}
    metadata:
      labels: {{ $labels }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ int (.Values.terminationGracePeriodSeconds | default 60) }}  # A stop waits for the activities that are not safe to repeat.
      {{- range $key, $value := pick .Values "imagePullSecrets" "serviceAccountName" "nodeSelector" "tolerations" }}
      {{- if $value }}
      {{- dict $key $value | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      # Machines are not a second spread constraint, because the scheduler ignores both where there are no zones.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {{ $labels }}}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {{ $labels }}}
      securityContext:
        runAsNonRoot: true
        runAsUser: {{ int .Values.user }}
        fsGroup: {{ int .Values.user }}
        fsGroupChangePolicy: OnRootMismatch  # Otherwise each start makes the data readable for the group.
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: {{ quote .Values.image }}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env: {{- include "raftoral.env" (dict "settings" (include "raftoral.settings" .) "given" .Values.env) | nindent 12 }}
          {{- with .Values.envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports: [{name: peers, containerPort: 7400}, {name: http, containerPort: 7480}]
          # The port opens only after the application is imported.
          startupProbe:
            {{- include "raftoral.probe" (dict "root" . "path" "/livez") | nindent 12 }}
            periodSeconds: 5
            failureThreshold: {{ div (add .Values.startupSeconds 9) 5 }}
          livenessProbe:
            {{- include "raftoral.probe" (dict "root" . "path" "/livez") | nindent 12 }}
            periodSeconds: 10
          readinessProbe:
            {{- include "raftoral.probe" (dict "root" . "path" "/readyz" "webPort" (.Values.web).port) | nindent 12 }}
            periodSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if (.Values.backups).claimName }}
            - {name: raftoral-backups, mountPath: /backups}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/raftoral/tls, readOnly: true}
            {{- end }}
            {{- if .Values.encryption.secretName }}
            - {name: keys, mountPath: /etc/raftoral/keys, readOnly: true}
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- if or .Values.tls.enabled .Values.encryption.secretName (.Values.backups).claimName .Values.volumes }}
      volumes:
        {{- with (.Values.backups).claimName }}
        - name: raftoral-backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- if .Values.tls.enabled }}
        # All pods have one template, and a subPath would not follow a renewal. So each mounts every Secret.
        - name: tls
          projected:
            defaultMode: 0400
            sources:
              {{- range until (int (max 1 .Values.replicas)) }}
              {{- $pod := printf "%s-%d" $.Release.Name . }}
              - secret:
                  name: {{ $pod }}-tls
                  optional: true  # A missing one stops only its own pod.
                  items:
                    {{- range list "ca.crt" "tls.crt" "tls.key" }}
                    - {key: {{ . }}, path: {{ $pod }}/{{ . }}}
                    {{- end }}
              {{- end }}
        {{- end }}
        {{- with .Values.encryption.secretName }}
        - name: keys
          secret: {secretName: {{ quote . }}, defaultMode: 0400}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}
