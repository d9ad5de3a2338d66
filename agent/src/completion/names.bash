_blixard() {
    local name prefix="${2%"${2##*[=@]}"}"
    COMPREPLY=()
    while IFS= read -r name; do
        COMPREPLY+=("$prefix$name")
    done < <("${1/#\~\//$HOME/}" complete-names -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null </dev/null)
    [[ ${#COMPREPLY[@]} -gt 0 ]] || _blixard_static "$@"
}
