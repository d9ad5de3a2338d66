# Public path of guest/job.nix. It uses `import`, because a level of `imports` would change the merge order of list
# options in a guest, and with it the runner.
import ./guest/job.nix
