name: Bug report
description: Something fails, gives a wrong result, or is slower than it should be.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        docs/troubleshooting.md may have the answer. For a vulnerability, follow SECURITY.md instead.
        Never attach a key file or an HTTP token. Logs and `kvmesh explain` may show the labels of prompts.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands that start the agent and the engine.
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: "`kvmesh --version`, the engine and its version, the model, and the GPUs."
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: kvmesh doctor
      description: Its output on the affected host; with `--gpu` for a problem with GPU copies.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Of the agent, the engine and the router. Repeat a failing command with `KVMESH_DEBUG=1`.
      render: text
