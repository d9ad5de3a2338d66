# Translates a cpuModel into an argument of QEMU's -cpu.
{ lib }:
let
  # QEMU has no models for the levels of the x86-64 psABI. It leaves out any flag that the host lacks.
  # A guest needs these to defend itself against speculative execution attacks.
  mitigations = "+spec-ctrl,+ssbd,+md-clear,+pcid,+ibpb,+amd-ssbd";
  v2 = "qemu64,${mitigations},+x2apic,+aes,+pclmulqdq,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3";
  v3 = "${v2},+avx,+avx2,+bmi1,+bmi2,+f16c,+fma,+abm,+movbe,+xsave";
  levels = {
    x86-64-v2 = v2;
    x86-64-v2-AES = v2; # Proxmox's name
    x86-64-v3 = v3;
    x86-64-v4 = "${v3},+avx512f,+avx512bw,+avx512cd,+avx512dq,+avx512vl";
  };
  # Anything after the first comma changes the model, as it does for QEMU.
  nameOf = model: lib.head (lib.splitString "," model);
in
{
  type = lib.types.nullOr (lib.types.strMatching "[A-Za-z0-9][A-Za-z0-9_.,+=-]*");
  isX86Level = model: levels ? ${nameOf model};
  toArgument =
    model: levels.${nameOf model} or (nameOf model) + lib.removePrefix (nameOf model) model;
}
