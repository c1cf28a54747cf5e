# Tests SixbellsBackupTooOld on synthetic series: promtool test rules backup-alert-test.yaml

rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - series: kube_cronjob_created{cronjob="bank-backup", namespace="well"}
        values: 0+0x200
      - series: kube_cronjob_status_last_successful_time{cronjob="bank-backup", namespace="well"}
        values: 0x64 3900x59 7500x59 11100x59
      - series: kube_cronjob_status_last_successful_time{cronjob="bank-backup", namespace="old"}
        values: 0+0x200
      - series: kube_cronjob_created{cronjob="bank-backup", namespace="never"}
        values: 0+0x200
      - series: node_systemd_timer_last_trigger_seconds{name="sixbells-backup.timer", instance="well"}
        values: 0x59 3600x59 7200x59 10800x59
      - series: node_systemd_unit_state{name="sixbells-backup.service", state="failed", instance="well"}
        values: 0x149 1x59
      - series: node_systemd_timer_last_trigger_seconds{name="sixbells-backup.timer", instance="idle"}
        values: 0+0x200
      # Each new attempt briefly clears the failed state.
      - series: node_systemd_unit_state{name="sixbells-backup.service", state="failed", instance="failing"}
        values: 0x60 1x58 0 1x58 0 1x58
      - series: node_systemd_unit_state{name="sixbells-backup.service", state="activating", instance="failing"}
        values: 0x59 1 0x58 1 0x58 1 0x58
    promql_expr_test:
      - expr: &firing group by (namespace, instance) (ALERTS{alertname="SixbellsBackupTooOld", alertstate="firing"})
        eval_time: 170m
        exp_samples: []
      - expr: *firing
        eval_time: 190m
        exp_samples:
          - { labels: '{namespace="old"}', value: 1 }
          - { labels: '{namespace="never"}', value: 1 }
          - { labels: '{instance="idle"}', value: 1 }
          - { labels: '{instance="failing"}', value: 1 }
