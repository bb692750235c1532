{{/* The longest time between two runs of a CronJob's schedule, in seconds. It is empty for a schedule that never runs, such as 0 0 31 2 *. */}}
{{- define "magpiemq.longestGap" -}}
{{- if hasPrefix "@every " . }}
  {{- $now := now }}
  {{- sub ($now | mustDateModify (trimPrefix "@every " .) | unixEpoch) (unixEpoch $now) }}
{{- else }}
  {{- $named := dict "@hourly" "0 * * * *" "@daily" "0 0 * * *" "@midnight" "0 0 * * *" "@weekly" "0 0 * * 0" "@monthly" "0 0 1 * *" "@yearly" "0 0 1 1 *" "@annually" "0 0 1 1 *" }}
  {{- $schedule := get $named . | default . | lower | replace "?" "*" }}
  {{- range $names := list "sun mon tue wed thu fri sat" "none jan feb mar apr may jun jul aug sep oct nov dec" }}
    {{- range $number, $name := splitList " " $names }}
      {{- $schedule = replace $name (toString $number) $schedule }}
    {{- end }}
  {{- end }}
  {{- $fields := regexSplit " +" $schedule -1 }}
  {{- if not (regexMatch "^[-0-9*,/]+( +[-0-9*,/]+){4}$" $schedule) }}
    {{- fail (printf "backup.schedule is not a cron schedule: %s" .) }}
  {{- end }}
  {{- $minutes := include "magpiemq.cronField" (list (index $fields 0) 0 59) | fromJson }}
  {{- $hours := include "magpiemq.cronField" (list (index $fields 1) 0 23) | fromJson }}
  {{- $first := -1 }}
  {{- $last := -1 }}
  {{- $gap := 0 }}
  {{- range $time := until 1440 }}
    {{- if and (hasKey $hours (div $time 60 | toString)) (hasKey $minutes (mod $time 60 | toString)) }}
      {{- if lt $first 0 }}{{ $first = $time }}{{ else }}{{ $gap = max $gap (sub $time $last) }}{{ end }}
      {{- $last = $time }}
    {{- end }}
  {{- end }}
  {{- with include "magpiemq.longestGapInDays" (slice $fields 2) | int }}
    {{- sub (add (mul . 1440) $first) $last | max $gap | mul 60 }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes the fields for the day of the month, the month and the day of the week. */}}
{{- define "magpiemq.longestGapInDays" -}}
{{- $dates := include "magpiemq.cronField" (list (index . 0) 1 31) | fromJson }}
{{- $months := include "magpiemq.cronField" (list (index . 1) 1 12) | fromJson }}
{{- $weekdays := include "magpiemq.cronField" (list (index . 2) 0 6) | fromJson }}
{{- $day := 0 }}
{{- $last := 0 }}
{{- $gap := 0 }}
{{- /* The calendar repeats after 28 years. Day 1 is Monday, 1 January 2001. One month is enough if only the day of the week matters. */}}
{{- range $count := until (and (hasKey $dates "*") (hasKey $months "*") | ternary 1 (mul 29 12) | int) }}
  {{- $month := mod $count 12 }}
  {{- $february := eq (mod (div $count 12) 4) 3 | ternary 29 28 }}
  {{- range until (index (list 31 $february 31 30 31 30 31 31 30 31 30 31) $month) }}
    {{- $day = add1 $day }}
    {{- $onDate := hasKey $dates (add1 . | toString) }}
    {{- $onWeekday := hasKey $weekdays (mod $day 7 | toString) }}
    {{- /* If both fields are restricted, cron runs when either matches. */}}
    {{- $onDay := or (hasKey $dates "*") (hasKey $weekdays "*") | ternary (and $onDate $onWeekday) (or $onDate $onWeekday) }}
    {{- if and $onDay (hasKey $months (add1 $month | toString)) }}
      {{- if $last }}{{ $gap = max $gap (sub $day $last) }}{{ end }}
      {{- $last = $day }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $gap }}
{{- end }}

{{/* Takes (list FIELD LOWEST HIGHEST). Returns a JSON object whose keys are the matching numbers, and "*" if the field is unrestricted. */}}
{{- define "magpiemq.cronField" -}}
{{- $matching := dict }}
{{- range splitList "," (first .) }}
  {{- $span := splitList "/" . | first }}
  {{- $step := contains "/" . | ternary (splitList "/" . | last) "1" | atoi }}
  {{- $from := splitList "-" $span | first | atoi }}
  {{- $to := splitList "-" $span | last | atoi }}
  {{- if eq $span "*" }}
    {{- $from = index $ 1 }}
    {{- if eq $step 1 }}{{ $_ := set $matching "*" true }}{{ end }}
  {{- end }}
  {{- if or (eq $span "*") (and (contains "/" .) (not (contains "-" .))) }}
    {{- $to = last $ }}
  {{- end }}
  {{- range untilStep $from (add1 $to | int) $step }}
    {{- $_ := set $matching (toString .) true }}
  {{- end }}
{{- end }}
{{- toJson $matching }}
{{- end }}
