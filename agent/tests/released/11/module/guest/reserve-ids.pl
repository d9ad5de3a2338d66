# Gives each account without a usable previous id a free one in NixOS's maps: `perl reserve-ids.pl DIRECTORY ACCOUNTS`.
#
# ACCOUNTS is a JSON file: { "uid": [ { "name", "id", "isSystem" } ], "gid": [ ... ] }, where "id" is null unless it is fixed.
# The ranges and their directions are those of NixOS.
use strict;
use warnings;
use IO::Handle;
use JSON::PP;
use List::Util qw(first);

sub read_json {
    my ($path) = @_;
    open(my $file, '<', $path) or die "cannot read $path: $!\n";
    local $/;
    return decode_json(<$file>);
}

sub write_json {
    my ($path, $value) = @_;
    open(my $file, '>', "$path.new") or die "cannot write $path.new: $!\n";
    print $file JSON::PP->new->utf8->canonical->encode($value);
    $file->flush && $file->sync && rename("$path.new", $path) or die "cannot write $path: $!\n";
}

my ($directory, $accounts_file) = @ARGV;
my $accounts = read_json($accounts_file);

for my $kind (qw(uid gid)) {
    my $path = "$directory/$kind-map";
    # At the first boot, there are no ids to keep.
    next unless -e $path;
    my $map = read_json($path);
    my %in_use = map { $_->{id} => 1 } grep { defined $_->{id} } @{ $accounts->{$kind} };
    # A removed account's files may remain, so its id is not reused.
    my %ever_used = map { $_ => 1 } values %$map;
    my $is_changed = 0;
    for my $account (grep { !defined $_->{id} } @{ $accounts->{$kind} }) {
        my ($min, $max) = $account->{isSystem} ? (400, 999) : (1000, 29999);
        my $id = $map->{ $account->{name} };
        if (!defined $id || $in_use{$id} || $kind eq 'uid' && ($id < $min || $id > $max)) {
            my @candidates = $account->{isSystem} ? reverse($min .. $max) : ($min .. $max);
            $id = first { !$in_use{$_} && !$ever_used{$_} } @candidates;
            defined $id or die "cannot allocate a $kind for $account->{name}: all are in use\n";
            $map->{ $account->{name} } = $id + 0;
            $is_changed = 1;
        }
        $in_use{$id} = 1;
    }
    write_json($path, $map) if $is_changed;
}
