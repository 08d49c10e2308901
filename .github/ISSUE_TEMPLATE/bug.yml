name: Bug report
description: Report wrong behaviour. For a vulnerability, follow SECURITY.md instead.
labels: [bug]
body:
  - type: textarea
    id: problem
    attributes:
      label: What did you do, what happened, and what did you expect?
      description: Say so first if acknowledged data was lost.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Version
      description: Paste the output of `plasma version`. For a checkout, add the commit, because a seed replays only on the same code.
      render: text
    validations:
      required: true
  - type: textarea
    id: evidence
    attributes:
      label: Seed or evidence
      description: >-
        For the simulator, paste the command with the seed that it printed. For the lab, attach the run's evidence directory.
        For an installed cluster, attach the archive of `plasma doctor --bundle`. It contains names and addresses, so look through it first.
