# Public path of guest/guest.nix. It uses `import`, because a level of `imports` would change the merge order of list
# options in a guest, and with it the runner.
import ./guest/guest.nix
