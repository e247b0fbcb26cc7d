# Completion of sloop for fish. The program itself says which words can follow. If it names none, fish offers files.
function __sloop_complete
    sloop __complete (commandline -opc)[2..] (commandline -ct) 2>/dev/null
end
complete -c sloop -n 'count (__sloop_complete) >/dev/null' -f -a '(__sloop_complete)'
