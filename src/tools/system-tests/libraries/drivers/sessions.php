<?php
// PHP's sessions in phpredis. Each command connects anew, like a web request.

$url = parse_url($argv[1]);
$scheme = $url['scheme'] === 'rediss' ? 'tls' : 'tcp';
$database = ltrim($url['path'], '/');
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "$scheme://{$url['host']}:{$url['port']}?auth={$url['pass']}&database=$database");
ini_set('session.use_cookies', '0');
ini_set('session.cache_limiter', '');
set_error_handler(fn ($level, $message) => throw new ErrorException($message));

function handle(string $command, string $id): string
{
    session_id($id);
    session_start();
    if ($command === 'login') {
        $_SESSION['user'] = $id;
    }
    $user = $_SESSION['user'] ?? '';
    match ($command) {
        // If the session has not changed, this only extends its expiry.
        'login', 'touch' => session_write_close(),
        'read' => session_abort(),
        'logout' => session_destroy(),
    };
    return in_array($command, ['login', 'read']) ? $user : '';
}

while ($line = fgets(STDIN)) {
    try {
        $answer = handle(...explode(' ', trim($line)));
    } catch (Exception $error) {
        session_abort();
        $answer = 'error ' . json_encode($error->getMessage());
    }
    // After `echo`, PHP would consider the headers sent, and start no more sessions.
    fwrite(STDOUT, "$answer\n");
}
