# The apps of the template, which run on the workstation. They use its own ssh, nix and git, with their configuration.
# rsync comes from nixpkgs, because that of macOS is another program.
{ pkgs }:
builtins.mapAttrs
  (name: description: {
    type = "app";
    program = toString (
      pkgs.writeShellScript name ''
        export PATH=${pkgs.rsync}/bin:$PATH
        exec ${pkgs.python3.interpreter} -B ${./.}/${name}.py "$@"
      ''
    );
    meta = { inherit description; };
  })
  {
    survey = "Record the hardware, network and boot loader of each host in site.nix";
    deploy = "Build the hosts in site.nix, and switch them one at a time";
  }
