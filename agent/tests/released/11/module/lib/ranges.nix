# Arithmetic on address ranges. An address is a list of numbers: four bytes for IPv4, eight groups for IPv6.
{ lib }:
let
  inherit (builtins) match;
  inherit (lib) elemAt length;

  parse4 =
    text:
    let
      bytes = match "([0-9]{1,3})\\.([0-9]{1,3})\\.([0-9]{1,3})\\.([0-9]{1,3})" text;
    in
    lib.mapNullable (map lib.toIntBase10) bytes;
  parse6 =
    text:
    let
      halves = map (half: if half == "" then [ ] else lib.splitString ":" half) (
        lib.splitString "::" text
      );
      missing = 8 - length (lib.concatLists halves);
      groups =
        if length halves == 2 && missing > 0 then
          lib.head halves ++ lib.replicate missing "0" ++ lib.last halves
        else
          lib.head halves;
      isValid = length groups == 8 && lib.all (group: match "[0-9a-fA-F]{1,4}" group != null) groups;
    in
    if isValid then map (group: (fromTOML "n = 0x${group}").n) groups else null;
  parse = text: if lib.hasInfix ":" text then parse6 text else parse4 text;

  # Parses a value of networkd's Gateway= or DNS=, which may have a port, an interface and a name. Null if it has no address.
  parseServer =
    text:
    let
      bare = lib.head (match "([^%#]*).*" text);
      withPort = match "\\[(.*)](:[0-9]+)?|([0-9.]+):[0-9]+" bare;
    in
    parse (if withPort == null then bare else lib.findFirst (part: part != null) "" withPort);

  isV4 = address: length address == 4;
  width = address: if isV4 address then 8 else 16;
  powerOf2 = exponent: lib.foldl' builtins.mul 1 (lib.replicate exponent 2);
  base = address: powerOf2 (width address);
  atMost = a: b: lib.compareLists lib.compare a b <= 0;

  format =
    address:
    let
      hex = groups: lib.concatMapStringsSep ":" (group: lib.toLower (lib.toHexString group)) groups;
    in
    if isV4 address then lib.concatMapStringsSep "." toString address else hex address;

  # Adds 1 or -1.
  step =
    by: address:
    (lib.foldr
      (part: rest: {
        parts = [ (lib.mod (part + rest.carry + base address) (base address)) ] ++ rest.parts;
        carry = if part + rest.carry < 0 || part + rest.carry == base address then by else 0;
      })
      {
        parts = [ ];
        carry = by;
      }
      address
    ).parts;

  # Returns the lowest and the highest address of the range's network.
  edges =
    { first, prefix, ... }:
    let
      size = k: powerOf2 (lib.min (width first) (lib.max 0 ((k + 1) * width first - prefix)));
      lowest = lib.imap0 (k: part: part - lib.mod part (size k)) first;
    in
    [
      lowest
      (lib.imap0 (k: part: part + size k - 1) lowest)
    ];

  # The network and broadcast addresses, as the cluster reserves them.
  special =
    range:
    lib.optionals (range.prefix < length range.first * width range.first - 1) (
      lib.take (if isV4 range.first then 2 else 1) (edges range)
    );

  contains =
    { first, last, ... }:
    address: length address == length first && atMost first address && atMost address last;

  # Returns the maximal parts of a range that have none of these addresses, lowest first.
  without =
    excluded: range:
    let
      found = lib.findFirst (contains range) null excluded;
      below = lib.optional (found != range.first) (range // { last = step (-1) found; });
      above = lib.optional (found != range.last) (range // { first = step 1 found; });
    in
    if found == null then [ range ] else lib.concatMap (without excluded) (below ++ above);

  # The number of addresses, counted up to a million.
  size =
    { first, last, ... }:
    1
    + lib.foldl' (sum: difference: lib.min 1000000 (sum * base first + difference)) 0 (
      lib.zipListsWith builtins.sub last first
    );

  isAddress =
    text:
    let
      address = parse text;
    in
    address != null
    && (!isV4 address || (format address == text && lib.all (byte: byte < 256) address));
in
{
  inherit isAddress;

  # Parses an interface's address, such as "10.0.0.5/24". Returns null if it is malformed.
  parseInterface =
    text:
    let
      fields = match "(.*)/([1-9][0-9]{0,2})" text;
      ip = lib.head fields;
      own = {
        first = parse ip;
        prefix = lib.toInt (lib.last fields);
      };
    in
    if fields == null || !isAddress ip || own.prefix > length own.first * width own.first then
      null
    else
      {
        inherit ip;
        isSpecial =
          other:
          let
            address = parse other;
          in
          lib.elem address (special own)
          || isV4 address && (lib.head address == 127 || lib.head address >= 224);
        isOnLink =
          other:
          contains {
            first = lib.head (edges own);
            last = lib.last (edges own);
          } (parse other);
      };

  # Returns the addresses among values of networkd's Gateway=.
  plainAddresses = servers: map format (lib.remove null (map parseServer servers));

  # Returns the addresses among these addresses and prefixes, including each prefix that has only one.
  singleAddresses =
    prefixes:
    let
      withoutLength = text: lib.removeSuffix (if lib.hasInfix ":" text then "/128" else "/32") text;
    in
    map format (lib.remove null (map (text: parse (withoutLength text)) prefixes));

  # Splits a range such as "10.0.0.1-10.0.0.9/24" around the servers that it contains. Returns null if it contains none, or is
  # malformed, which the agent reports; otherwise those `servers` and the remaining `parts`, each with its `text` and `size`.
  split =
    servers: text:
    let
      fields = match "(.*)-(.*)/([0-9]+)" text;
      range = {
        first = parse (elemAt fields 0);
        last = parse (elemAt fields 1);
        prefix = lib.toIntBase10 (elemAt fields 2);
      };
      isValid = range.first != null && range.last != null && length range.first == length range.last;
      inside = lib.filter (
        server: parseServer server != null && contains range (parseServer server)
      ) servers;
    in
    if !isValid || inside == [ ] then
      null
    else
      {
        servers = inside;
        parts = map (part: {
          text = "${format part.first}-${format part.last}/${toString part.prefix}";
          size = size part;
        }) (without (map parseServer inside ++ special range) range);
      };
}
