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
    fileset = lib.fileset.unions (import ./agent/sources.nix);
  };
  cargoLock.lockFile = ./Cargo.lock;

  nativeBuildInputs = [ installShellFiles ];

  # The tests need the whole repository; the flake's checks run them.
  doCheck = false;

  # The binary generates the man pages and completions, so a cross-compiled package has none.
  postInstall = lib.optionalString (stdenv.buildPlatform.canExecute stdenv.hostPlatform) ''
    $out/bin/blixard manual manual
    installManPage manual/*.1
    installShellCompletion manual/blixard.{bash,fish} --zsh manual/_blixard
  '';

  meta = {
    description = "Runs the microVMs that a Nix flake declares on a cluster of NixOS hosts, with failover";
    license = with lib.licenses; [
      mit
      asl20
    ];
    mainProgram = "blixard";
    platforms = lib.platforms.linux;
  };
}
