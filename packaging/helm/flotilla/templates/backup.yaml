{{- if .Values.backup.enabled }}
{{- $name := include "flotilla.name" . }}
{{- $backup := printf "%s-backup" ($name | trunc 45 | trimSuffix "-") }}
{{- /* The volume of an older release may be too small for hourly backups. */}}
{{- $daily := "0 2 * * *" }}
{{- $present := dig "spec" "schedule" "" (lookup "batch/v1" "CronJob" .Release.Namespace $backup) }}
{{- $schedule := .Values.backup.schedule | default (ternary $daily "" (eq $present $daily)) }}
{{- $copy := .Values.backup.copy | default dict }}
{{- $container := include "flotilla.container" . | fromYaml }}
{{- if and $copy.command $copy.image }}
{{- $_ := set $container "image" $copy.image }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $backup }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  schedule: {{ $schedule | default "@hourly" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      {{- if $copy.command }}
      # With code 6, only the copy has failed. Each retry would replace one more of the older backups.
      podFailurePolicy:
        rules:
          - {action: FailJob, onExitCodes: {operator: In, values: [6]}}
      {{- end }}
      # No other backup starts while this one runs.
      activeDeadlineSeconds: 43200
      template:
        metadata:
          # The Services and the disruption budget must not select this pod.
          labels:
            app.kubernetes.io/name: flotilla-backup
            app.kubernetes.io/instance: {{ .Release.Name | quote }}
        spec:
          restartPolicy: Never
          {{- include "flotilla.pod" . | nindent 10 }}
          containers:
            - name: backup
              {{- toYaml $container | nindent 14 }}
              command: [kv, backup]
              args:
                {{- if $schedule }}
                - "--keep={{ .Values.backup.keep }}"
                {{- with .Values.backup.keepDaily }}
                - "--keep-daily={{ . }}"
                {{- end }}
                {{- else }}
                - "--keep={{ .Values.backup.keepHourly | default 24 }}"
                - "--keep-daily={{ .Values.backup.keep }}"
                {{- end }}
                - "/backups/{{ $name }}"
              env:
                - name: FLOTILLA_PLACEMENT
                  value: {{ include "flotilla.addresses" (list . 7110 ",") | quote }}
                {{- if .Values.tls.secretName }}
                - {name: FLOTILLA_TLS_DIR, value: /etc/flotilla/tls}
                - {name: FLOTILLA_TLS_NODE_NAME, value: {{ include "flotilla.nodeName" . }}}
                {{- end }}
                {{- with $copy.command }}
                # Kubernetes expands $(NAME), and turns $$ into $.
                - {name: FLOTILLA_BACKUP_COPY_COMMAND, value: {{ replace "$" "$$" . | toJson }}}
                - {name: FLOTILLA_BACKUP_COPY_TIMEOUT, value: "{{ $copy.timeoutSeconds | default 1800 }}s"}
                - {name: HOME, value: /tmp}
                {{- end }}
              {{- if and $copy.command $copy.secretName }}
              # A missing Secret must fail the copy, and not prevent the backup.
              envFrom:
                - secretRef: {name: {{ quote $copy.secretName }}, optional: true}
              {{- end }}
              resources:
                {{- toYaml .Values.backup.resources | nindent 16 }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                {{- if $copy.command }}
                - {name: tmp, mountPath: /tmp}
                {{- end }}
                {{- if .Values.tls.secretName }}
                - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "set backup.claimName to a volume claim for the backups" .Values.backup.claimName | quote }}
            {{- if $copy.command }}
            - {name: tmp, emptyDir: {}}
            {{- end }}
            {{- include "flotilla.tlsVolume" . | nindent 12 }}
          {{- with .Values.tolerations }}
          tolerations: {{ toJson . }}
          {{- end }}
          {{- with .Values.nodeSelector }}
          nodeSelector: {{ toJson . }}
          {{- end }}
{{- end }}
