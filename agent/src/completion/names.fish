function __fish_blixard_find_names
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l program $words[1]
    set -e words[1]
    command -q $program; or return 1
    set -l prefix (string replace -r -- '[^@]*$' '' "$current")
    set -g __fish_blixard_names "$prefix"(command $program complete-names -- $words "$current" 2>/dev/null </dev/null)
    set -q __fish_blixard_names[1]
end

complete -c blixard -n __fish_blixard_find_names -f -a '$__fish_blixard_names'
# For the value of an option, fish consults only the rules that name the option.
complete -c blixard -n __fish_blixard_find_names -l host -l node -l to -l vm -x -a '$__fish_blixard_names'
