{
  installShellFiles,
  lib,
  rustPackages,
  # NixOS 26.11 has this release beside its older default.
  rustPackages_1_100 ? null,
  stdenv,
}:
let
  inherit ((lib.importTOML ./Cargo.toml).workspace.package) rust-version version;
  isNewEnough = rust: rust != null && lib.versionAtLeast rust.rustc.version rust-version;
  tooOld = throw ''
    Blixard requires Rust ${rust-version}, but this nixpkgs (NixOS ${lib.trivial.release}) has only ${rustPackages.rustc.version}.
    Update nixpkgs to a current NixOS 26.11 or nixos-unstable. To keep your NixOS, remove `blixard.inputs.nixpkgs.follows` from your flake, and any use of Blixard's overlay; the package then comes from Blixard's own nixpkgs.
  '';
  toolchain = lib.findFirst isNewEnough tooOld [
    rustPackages
    rustPackages_1_100
  ];
in
toolchain.rustPlatform.buildRustPackage {
  pname = "blixard";
  inherit version;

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

  # The checks and the development shell take clippy and rustfmt from it.
  passthru = { inherit toolchain; };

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
