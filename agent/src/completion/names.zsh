_blixard() {
    local -a names expl
    names=(${(f)"$(${~words[1]} complete-names -- "${(@)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null </dev/null)"})
    if (( $#names )); then
        compset -P '*[=@]'
        _wanted names expl name compadd -a names
    else
        _blixard_static "$@"
    fi
}
