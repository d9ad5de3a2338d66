{
  installShellFiles,
  lib,
  rustPlatform,
  stdenv,
}:
rustPlatform.buildRustPackage {
  pname = "blixard";
  inherit ((lib.importTOML ./Cargo.toml).workspace.package) version;

  src = lib.fileset.toSource {
    root = ./.;
    fileset = lib.fileset.unions [
      ./Cargo.toml
      ./Cargo.lock
      # Without the two separate workspaces, which only tests use.
      (lib.fileset.difference ./agent (lib.fileset.union ./agent/fuzz ./agent/history/checker))
    ];
  };
  cargoLock.lockFile = ./Cargo.lock;

  nativeBuildInputs = [ installShellFiles ];

  # The tests need the whole repository; tests/all runs them.
  doCheck = false;

  # The binary generates the man pages and completions, so a cross-compiled package has none.
  postInstall = lib.optionalString (stdenv.buildPlatform.canExecute stdenv.hostPlatform) ''
    $out/bin/blixard manual manual
    installManPage manual/*.1
    installShellCompletion manual/blixard.{bash,fish} --zsh manual/_blixard
  '';

  meta = {
    description = "Runs the microVMs that a Nix flake declares on a cluster of NixOS hosts, each exactly once";
    homepage = "https://github.com/blixard/blixard";
    license = with lib.licenses; [
      mit
      asl20
    ];
    mainProgram = "blixard";
    platforms = lib.platforms.linux;
  };
}
